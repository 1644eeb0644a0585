/* The parts of the CUDA driver, the runtime, cuBLAS and cuSOLVER whose answers matter. build.py generates the rest.
 *
 * It is compiled once per card, which build.py describes in macros.
 * Device memory is address space without any access rights, so host code that touches it crashes, as with a real card.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#include <cuda.h>
#include <cuda_runtime_api.h>

#define PAGE_BYTES 4096
#define ZEROED_BYTES_MAX 65536
#define BLOCK_THREADS 1024
#define PROCESSOR_THREADS (CAPABILITY < 75 ? 2048 : CAPABILITY == 75 ? 1024 : 1536)
#define REGISTERS 65536
#define SHARED_BYTES (48 * 1024)
#define SHARED_BYTES_MAX (CAPABILITY < 70 ? SHARED_BYTES : CAPABILITY == 75 ? 64 * 1024 : 99 * 1024)

/* --- the card --- */

cudaError_t cudaGetDeviceCount(int *count) {
    *count = 1;
    return cudaSuccess;
}

cudaError_t cudaGetDevice(int *device) {
    *device = 0;
    return cudaSuccess;
}

CUresult cuDeviceGet(CUdevice *device, int number) {
    *device = number;
    return CUDA_SUCCESS;
}

CUresult cuCtxGetDevice(CUdevice *device) { return cuDeviceGet(device, 0); }

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *is_active) {
    *flags = 0;
    *is_active = 1;
    return CUDA_SUCCESS;
}

CUresult cuDriverGetVersion(int *version) {
    *version = CUDA_VERSION;
    return CUDA_SUCCESS;
}

cudaError_t cudaDriverGetVersion(int *version) { return (cudaError_t)cuDriverGetVersion(version); }

cudaError_t cudaRuntimeGetVersion(int *version) { return cudaDriverGetVersion(version); }

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *card, int device) {
    memset(card, 0, sizeof *card);
    strcpy(card->name, CARD_NAME);
    card->major = CAPABILITY / 10;
    card->minor = CAPABILITY % 10;
    card->totalGlobalMem = MEMORY_BYTES;
    card->memoryBusWidth = 256;
    card->l2CacheSize = 1 << 22;
    card->multiProcessorCount = PROCESSORS;
    card->warpSize = 32;
    card->maxBlocksPerMultiProcessor = 16;
    card->maxThreadsPerMultiProcessor = PROCESSOR_THREADS;
    card->maxThreadsPerBlock = card->maxThreadsDim[0] = card->maxThreadsDim[1] = BLOCK_THREADS;
    card->maxThreadsDim[2] = 64;
    card->maxGridSize[0] = INT32_MAX;
    card->maxGridSize[1] = card->maxGridSize[2] = UINT16_MAX;
    card->regsPerBlock = card->regsPerMultiprocessor = REGISTERS;
    card->sharedMemPerBlock = SHARED_BYTES;
    card->sharedMemPerBlockOptin = card->sharedMemPerMultiprocessor = SHARED_BYTES_MAX;
    return cudaSuccess;
}

static int attribute_of_card(enum cudaDeviceAttr attribute) {
    switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return CAPABILITY / 10;
    case cudaDevAttrComputeCapabilityMinor: return CAPABILITY % 10;
    case cudaDevAttrMultiProcessorCount: return PROCESSORS;
    case cudaDevAttrWarpSize: return 32;
    case cudaDevAttrMaxThreadsPerBlock: return BLOCK_THREADS;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return PROCESSOR_THREADS;
    case cudaDevAttrMaxGridDimX: return INT32_MAX;
    case cudaDevAttrMaxRegistersPerBlock: return REGISTERS;
    case cudaDevAttrMaxSharedMemoryPerBlock: return SHARED_BYTES;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return SHARED_BYTES_MAX;
    default: return 0;
    }
}

cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
    *value = attribute_of_card(attribute);
    return cudaSuccess;
}

CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice device) {
    return (CUresult)cudaDeviceGetAttribute(value, (enum cudaDeviceAttr)attribute, device);
}

static int do_nothing(void) { return 0; }

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version,
                                             unsigned long long flags, enum cudaDriverEntryPointQueryResult *result) {
    void *defined = dlsym(RTLD_DEFAULT, name);
    *function = defined ? defined : (void *)do_nothing;
    if (result) *result = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

/* --- the memory that graphs use ---
 *
 * The arguments of PyTorch's own kernels are opaque, so only those of cuBLAS, of Triton and of copies are known.
 */

struct graph {
    const char **addresses;
    size_t count, room;
    const char *freed;
    struct graph *next;
};

static pthread_mutex_t graphs_lock = PTHREAD_MUTEX_INITIALIZER;
static struct graph *graphs;
/* While a stream is recorded, the first graph is its own. Any thread may add to it, as autograd's does. */
static _Atomic(cudaStream_t) recorded_stream;

static void note_use(cudaStream_t stream, const void *address) {
    if (!address || !stream || stream != recorded_stream) return;
    pthread_mutex_lock(&graphs_lock);
    if (graphs->count == graphs->room)
        graphs->addresses = realloc(graphs->addresses, (graphs->room = 2 * graphs->room + 64) * sizeof(char *));
    graphs->addresses[graphs->count++] = address;
    pthread_mutex_unlock(&graphs_lock);
}

static void note_free(const char *block, size_t size) {
    pthread_mutex_lock(&graphs_lock);
    for (struct graph *graph = graphs; graph; graph = graph->next)
        for (size_t i = 0; i < graph->count && !graph->freed; i++)
            if (graph->addresses[i] >= block && graph->addresses[i] < block + size) graph->freed = graph->addresses[i];
    pthread_mutex_unlock(&graphs_lock);
}

/* --- memory --- */

static atomic_size_t allocated_bytes;
static _Thread_local cudaError_t pending_error;

cudaError_t cudaPeekAtLastError(void) { return pending_error; }

cudaError_t cudaGetLastError(void) {
    cudaError_t error = pending_error;
    pending_error = cudaSuccess;
    return error;
}

cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
    *free_bytes = MEMORY_BYTES - allocated_bytes;
    *total_bytes = MEMORY_BYTES;
    return cudaSuccess;
}

/* A readable page before each block holds its size. */
cudaError_t cudaMalloc(void **block, size_t size) {
    if (size > MEMORY_BYTES - allocated_bytes) return pending_error = cudaErrorMemoryAllocation;
    char *header = mmap(NULL, PAGE_BYTES + size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (header == MAP_FAILED || mprotect(header, PAGE_BYTES, PROT_READ | PROT_WRITE)) abort();
    *(size_t *)header = size;
    allocated_bytes += size;
    *block = header + PAGE_BYTES;
    return cudaSuccess;
}

cudaError_t cudaFree(void *block) {
    if (!block) return cudaSuccess;
    size_t *header = (size_t *)((char *)block - PAGE_BYTES);
    note_free(block, *header);
    allocated_bytes -= *header;
    munmap(header, PAGE_BYTES + *header);
    return cudaSuccess;
}

cudaError_t cudaHostAlloc(void **block, size_t size, unsigned flags) {
    return posix_memalign(block, PAGE_BYTES, size) ? cudaErrorMemoryAllocation : cudaSuccess;
}

cudaError_t cudaFreeHost(void *block) {
    free(block);
    return cudaSuccess;
}

/* PyTorch's C++ code reads small counts and status codes, which become 0. values.py fills whole tensors. */
cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size, enum cudaMemcpyKind kind, cudaStream_t stream) {
    if (kind == cudaMemcpyDeviceToHost && size <= ZEROED_BYTES_MAX) memset(target, 0, size);
    note_use(stream, target);
    note_use(stream, source);
    return cudaSuccess;
}

/* Triton asks this about every argument of a kernel. */
CUresult cuPointerGetAttribute(void *value, CUpointer_attribute attribute, CUdeviceptr pointer) {
    if (attribute == CU_POINTER_ATTRIBUTE_DEVICE_POINTER) *(CUdeviceptr *)value = pointer;
    note_use(recorded_stream, (void *)pointer);
    return CUDA_SUCCESS;
}

/* --- handles, which only have to be distinct and not null --- */

static atomic_size_t handles;

#define MAKES_HANDLE(handle) \
    { \
        *(size_t *)handle = PAGE_BYTES + 8 * handles++; \
        return 0; \
    }

CUresult cuCtxGetCurrent(CUcontext *context) MAKES_HANDLE(context)
CUresult cuModuleLoad(CUmodule *module, const char *file) MAKES_HANDLE(module)
CUresult cuModuleLoadData(CUmodule *module, const void *image) MAKES_HANDLE(module)
CUresult cuModuleGetFunction(CUfunction *kernel, CUmodule module, const char *name) MAKES_HANDLE(kernel)
cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority) MAKES_HANDLE(stream)
cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags) MAKES_HANDLE(event)
int cublasCreate_v2(void **library) MAKES_HANDLE(library)
int cublasLtCreate(void **library) MAKES_HANDLE(library)
int cusolverDnCreate(void **library) MAKES_HANDLE(library)

/* --- streams and events --- */

static atomic_long waits;

long empty_driver_waits(void) { return waits; }

/* During a recording, nobody can wait for its stream or the whole device, and its own thread for nothing. */
static _Thread_local int is_recording;
static atomic_ullong recordings;

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    waits++;
    return is_recording || (stream && stream == recorded_stream) ? cudaErrorStreamCaptureUnsupported : cudaSuccess;
}

cudaError_t cudaDeviceSynchronize(void) { return cudaStreamSynchronize(recorded_stream); }

cudaError_t cudaEventSynchronize(cudaEvent_t event) { return cudaStreamSynchronize(NULL); }

cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t start, cudaEvent_t end) {
    *milliseconds = 25; /* Inductor's autotuner repeats a kernel until about this much time has passed. */
    return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
    *status = stream && stream == recorded_stream ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status, unsigned long long *id,
                                     cudaGraph_t *graph, const cudaGraphNode_t **last, const cudaGraphEdgeData **edges,
                                     size_t *count) {
    if (id) *id = recordings;
    if (count) *count = 0;
    return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode) {
    struct graph *graph = calloc(1, sizeof *graph);
    pthread_mutex_lock(&graphs_lock);
    graph->next = graphs;
    graphs = graph;
    pthread_mutex_unlock(&graphs_lock);
    recorded_stream = stream;
    is_recording = 1;
    recordings++;
    return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) {
    recorded_stream = NULL;
    is_recording = 0;
    *graph = (cudaGraph_t)graphs;
    return cudaSuccess;
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *nodes, size_t *count) {
    *count = 1;
    return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *ready, cudaGraph_t graph, unsigned long long flags) {
    *ready = (cudaGraphExec_t)graph;
    return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t ready, cudaStream_t stream) {
    const char *freed = ((struct graph *)ready)->freed;
    if (freed) fprintf(stderr, "empty driver: a graph is replayed, and its memory at %p has been freed\n", freed);
    return freed ? cudaErrorIllegalAddress : cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t ready) {
    struct graph *graph = (struct graph *)ready;
    pthread_mutex_lock(&graphs_lock);
    free(graph->addresses);
    *graph = (struct graph){.next = graph->next};
    pthread_mutex_unlock(&graphs_lock);
    return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int *lowest, int *highest) {
    *lowest = 0;
    *highest = -5;
    return cudaSuccess;
}

/* --- kernels --- */

cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *kernel, const void *function) {
    memset(kernel, 0, sizeof *kernel);
    kernel->maxThreadsPerBlock = BLOCK_THREADS;
    kernel->binaryVersion = kernel->ptxVersion = KERNEL_ARCHITECTURE;
    return cudaSuccess;
}

CUresult cuFuncGetAttribute(int *value, CUfunction_attribute attribute, CUfunction kernel) {
    switch (attribute) {
    case CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK: *value = BLOCK_THREADS; break;
    case CU_FUNC_ATTRIBUTE_NUM_REGS: *value = 40; break;
    default: *value = 0;
    }
    return CUDA_SUCCESS;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks, const void *kernel, int threads,
                                                                   size_t shared_bytes, unsigned flags) {
    *blocks = 1;
    return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *blocks, const void *kernel, int threads, size_t shared_bytes) {
    return cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(blocks, kernel, threads, shared_bytes, 0);
}

/* Each thread has its own handle of cuBLAS. */
static _Thread_local cudaStream_t product_stream;

int cublasSetStream_v2(void *library, cudaStream_t stream) {
    product_stream = stream;
    return 0;
}

int cublasSetWorkspace_v2(void *library, void *workspace, size_t size) {
    note_use(product_stream, workspace);
    return 0;
}

int cublasGemmEx(void *library, int a_order, int b_order, int m, int n, int k, void *alpha, void *a, int a_type,
                 int a_stride, void *b, int b_type, int b_stride, void *beta, void *c) {
    void *used[] = {a, b, c};
    for (int i = 0; i < 3; i++) note_use(product_stream, used[i]);
    return 0;
}

int cublasLtMatmul(void *library, void *product, void *alpha, void *a, void *a_layout, void *b, void *b_layout,
                   void *beta, void *c, void *c_layout, void *d, void *d_layout, void *algorithm, void *workspace,
                   size_t size, cudaStream_t stream) {
    void *used[] = {a, b, c, d, workspace};
    for (int i = 0; i < 5; i++) note_use(stream, used[i]);
    return 0;
}

int cublasLtMatmulAlgoGetHeuristic(void *library, void *product, void *a, void *b, void *c, void *d, void *preference,
                                   int wanted, void *algorithms, int *count) {
    *count = 1;
    return 0;
}

int cusolverDnXsyevBatched_bufferSize(void *library, void *options, int job, int triangle, int64_t size, int a_type,
                                      void *a, int64_t stride, int values_type, void *values, int compute_type,
                                      size_t *device_bytes, size_t *host_bytes, int64_t count) {
    *device_bytes = *host_bytes = 0;
    return 0;
}
