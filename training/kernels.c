/* Fused kernels for merges and one-byte mode, each one pass over flat arrays. training/kernels.py has the bindings.
 *
 * Every function has a torch equivalent with bit-identical results. Each operation must therefore be rounded separately
 * (compile with -ffp-contract=off), and blocks are summed pairwise, in the same order on every CPU.
 *
 * On x86-64, scripts/kernel_build.py compiles this file three times: for any CPU, for AVX2 and for AVX-512.
 */

#include <math.h>
#include <stdint.h>
#include <string.h>

#ifdef _WIN32
#define EXPORT __declspec(dllexport)
#else
#define EXPORT
#endif
#define INLINE static inline __attribute__((always_inline))
#define ALIGNED _Alignas(64)

EXPORT const int interface_version = 4; /* Raise it when the arguments of a kernel change. */

#ifdef __x86_64__
#include <cpuid.h>

/* Return the best variant that the CPU and the operating system support: 0 is portable, 1 AVX2 and 2 AVX-512. */
EXPORT int best_variant(void) {
    const unsigned avx512 = bit_AVX512F | bit_AVX512VL | bit_AVX512BW | bit_AVX512DQ;
    const unsigned ymm_state = 0x06, zmm_state = 0xe6;
    unsigned eax, ebx, ecx, edx, saved_state;
    if (!__get_cpuid(1, &eax, &ebx, &ecx, &edx) || !(ecx & bit_OSXSAVE)) return 0;
    if (!__get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) || !(ebx & bit_AVX2)) return 0;
    __asm__ volatile("xgetbv" : "=a"(saved_state), "=d"(edx) : "c"(0));
    if ((saved_state & ymm_state) != ymm_state) return 0;
    return (ebx & avx512) == avx512 && (saved_state & zmm_state) == zmm_state ? 2 : 1;
}
#else
EXPORT int best_variant(void) { return 0; }
#endif

enum { BLOCK = 256, TILE = 1024, AHEAD = 512, LANES = 16, SIGNS = 64 };

#define SIGNLESS 0x7fffffffu
#define INFINITE 0x7f800000u
#define SMALLEST_NORMAL 0x1p-126f

INLINE int at_most(int64_t count, int most) { return count < most ? (int)count : most; }

INLINE uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* Prefetch a later block while the one at `values` is processed. Prefetching past the end is harmless. */
INLINE void fetch_ahead(const float *values) {
#pragma GCC unroll 16
    for (int i = 0; i < BLOCK; i += LANES) __builtin_prefetch((void *)((uintptr_t)values + 4 * (AHEAD + i)), 0, 3);
}

/* Return the bits of a block's largest magnitude. Bit patterns sort like magnitudes, with NaN highest. */
INLINE uint32_t largest_of(const float *values) {
    uint32_t largest = 0;
    for (int i = 0; i < BLOCK; i++) {
        uint32_t bits = bits_of(values[i]) & SIGNLESS;
        largest = bits > largest ? bits : largest;
    }
    return largest;
}

/* Return the block at `start` of `count` values. A short last block is zero-padded in `buffer`. */
INLINE const float *block_at(const float *values, int64_t start, int64_t count, float *buffer) {
    if (count - start >= BLOCK) return values + start;
    memset(buffer, 0, BLOCK * sizeof *buffer);
    memcpy(buffer, values + start, (size_t)(count - start) * sizeof *buffer);
    return buffer;
}

/* Like block_at, for `values` - `subtrahend`. */
INLINE const float *difference_at(const float *values, const float *subtrahend, int64_t start, int64_t count,
                                  float *buffer) {
    int here = at_most(count - start, BLOCK);
    for (int i = 0; i < here; i++) buffer[i] = values[start + i] - subtrahend[start + i];
    for (int i = here; i < BLOCK; i++) buffer[i] = 0.0f;
    return buffer;
}

/* Pairwise sums of strided values, unrolled so that intermediate results stay in registers. */
INLINE float sum_of_4(const float *values, int stride) {
    return (values[0] + values[2 * stride]) + (values[stride] + values[3 * stride]);
}

INLINE float sum_of_16(const float *values, int stride) {
    return (sum_of_4(values, 4 * stride) + sum_of_4(values + 2 * stride, 4 * stride)) +
           (sum_of_4(values + stride, 4 * stride) + sum_of_4(values + 3 * stride, 4 * stride));
}

/* Sum a block pairwise: add its second half to the first, and repeat. */
INLINE float sum_by_halves(const float *values) {
    float lanes[LANES];
#pragma GCC unroll 2
    for (int i = 0; i < LANES; i++) lanes[i] = sum_of_16(values + i, LANES);
    return sum_of_16(lanes, 1);
}

/* Reduce the partial sums of a vectorized loop. */
INLINE float sum_of_lanes(float *lanes) {
#pragma GCC unroll 2
    for (int i = 0; i < LANES; i++) lanes[i] += lanes[i + LANES];
    return sum_of_16(lanes, 1);
}

INLINE double product(const float *left, const float *right, int count) {
    float sums[2 * LANES] = {0.0f}, rest = 0.0f;
    int i = 0;
    for (; i + 2 * LANES <= count; i += 2 * LANES)
#pragma GCC unroll 4
        for (int lane = 0; lane < 2 * LANES; lane++) sums[lane] += left[i + lane] * right[i + lane];
    for (; i < count; i++) rest += left[i] * right[i];
    return sum_of_lanes(sums) + rest;
}

/* Running statistics: count, mean and sum of squared deviations. */
struct part {
    double size, mean, square_sum;
};

/* Deviations are measured from `about`, and lose precision if that is far from the mean. */
INLINE struct part part_about(const float *values, int count, float about) {
    float sums[2 * LANES] = {0.0f}, squares[2 * LANES] = {0.0f}, sum = 0.0f, square = 0.0f;
    int i = 0;
    for (; i + 2 * LANES <= count; i += 2 * LANES)
#pragma GCC unroll 4
        for (int lane = 0; lane < 2 * LANES; lane++) {
            float apart = values[i + lane] - about;
            sums[lane] += apart;
            squares[lane] += apart * apart;
        }
    for (; i < count; i++) {
        sum += values[i] - about;
        square += (values[i] - about) * (values[i] - about);
    }
    double off = (double)(sum_of_lanes(sums) + sum) / count;
    return (struct part){count, about + off, (double)(sum_of_lanes(squares) + square) - count * off * off};
}

/* Accumulate values into `all`, like `moments._combine`. */
INLINE void count_in(struct part *all, const float *values, int count) {
    struct part more = part_about(values, count, 0.0f);
    if (count * more.mean * more.mean > more.square_sum) more = part_about(values, count, (float)more.mean);
    double apart = more.mean - all->mean, share = more.size / (all->size + more.size);
    all->square_sum += more.square_sum + apart * apart * all->size * share;
    all->mean += apart * share;
    all->size += more.size;
}

/* Tensor ranges in ascending order, and their statistics. `start` is the offset of the next value. */
struct tally {
    const int64_t (*spans)[2];
    struct part *parts;
    int64_t tensors, start;
};

/* Accumulate the next values and advance `tally`. */
INLINE void tally_up(struct tally *tally, const float *values, int count) {
    int64_t start = tally->start, stop = start + count;
    for (; tally->tensors && (*tally->spans)[0] < stop; tally->spans++, tally->parts++, tally->tensors--) {
        int64_t first = (*tally->spans)[0], last = (*tally->spans)[1];
        int64_t from = first > start ? first : start, to = last < stop ? last : stop;
        if (from < to) count_in(tally->parts, values + (from - start), (int)(to - from));
        if (last > stop) break;
    }
    tally->start = stop;
}

/* If `tally` is not NULL and a tile of the `count` values ends at `done`, accumulate that tile. */
INLINE void tally_tiles(struct tally *tally, const float *values, int64_t done, int64_t count) {
    int64_t first = (done - 1) / TILE * TILE;
    if (tally && (done == count || done % TILE == 0)) tally_up(tally, values + first, (int)(done - first));
}

/* An input vector, either fp32 or quantized. */
struct input {
    const float *values; /* NULL if the input is quantized. */
    const float *scales; /* One per block. */
    const uint8_t *packed;
    const float *levels; /* For each byte value, the levels that it encodes. */
    int64_t each;        /* Values per byte: 2, 4 or 8. */
};

/* A block of NF2 codes, and its two magnitudes. */
struct nf2_block {
    const uint8_t *packed;
    float small, large;
};

INLINE struct nf2_block nf2_block_at(const struct input *from, int64_t start) {
    float scale = from->scales[start / BLOCK];
    if (scale < 0.0f) return (struct nf2_block){from->packed + start / 4, 0.0f, -scale}; /* Ternary. */
    return (struct nf2_block){from->packed + start / 4, from->levels[0] * scale, from->levels[4] * scale};
}

/* Return the codes of the 16 values from `at` on. */
INLINE uint32_t codes_at(struct nf2_block from, int at) {
    uint32_t codes;
    memcpy(&codes, from.packed + at / 4, sizeof codes);
    return codes;
}

INLINE int are_nf2(const struct input *inputs, int inputs_count) {
    for (int input = 0; input < inputs_count; input++)
        if (inputs[input].each != 4) return 0;
    return 1;
}

/* A block of 1-bit codes, and the values of a clear and of a set bit. training/codecs/signs.py has the format. */
struct sign_block {
    const uint8_t *packed;
    float clear, set;
};

INLINE struct sign_block sign_block_at(const struct input *from, int64_t start) {
    float scale = from->scales[start / BLOCK];
    const uint8_t *packed = from->packed + start / 8;
    if (bits_of(scale) <= SIGNLESS) return (struct sign_block){packed, scale, -scale};
    return (struct sign_block){packed, 0.0f, bits_of(scale) & 1 ? scale : -scale};
}

/* TRY_AVX2(call) makes the call and is true in the variants that have AVX2. Otherwise it is false. */
#ifdef __AVX2__
#include "kernels_avx2.h"
#define TRY_AVX2(call) ((call), 1)
#else
#define TRY_AVX2(call) 0
#endif

/* Count the large-magnitude codes in a whole NF2 block. */
INLINE int large_ones(const uint8_t *packed) {
    int count = 0;
    for (int i = 0; i < BLOCK / 4; i += 8) {
        uint64_t codes;
        memcpy(&codes, packed + i, sizeof codes);
        count += __builtin_popcountll(codes & UINT64_C(0x5555555555555555));
    }
    return count;
}

/* Write a block's NF2 codes, and copy `sizes` to `larges` with zeros for those that do not exceed `threshold`. */
INLINE void classify(const float *values, const float *sizes, float threshold, float *larges, uint8_t *packed) {
    if (TRY_AVX2(classify_avx2(values, sizes, threshold, larges, packed))) return;
    uint8_t codes[BLOCK];
    for (int i = 0; i < BLOCK; i++) {
        int is_large = sizes[i] > threshold;
        larges[i] = is_large ? sizes[i] : 0.0f;
        codes[i] = (uint8_t)(is_large | (values[i] < 0.0f) << 1);
    }
    for (int i = 0; i < BLOCK / 4; i++) {
        uint32_t four;
        memcpy(&four, codes + 4 * i, sizeof four);
        packed[i] = (uint8_t)(four | four >> 6 | four >> 12 | four >> 18);
    }
}

INLINE int count_nonzero(const float *values) {
    int count = 0;
    for (int i = 0; i < BLOCK; i++) count += values[i] != 0.0f;
    return count;
}

/* Encode `values`, minus `subtrahend` if it is not NULL, as NF2. Accumulate the subtrahend into `tally` if that is not
 * NULL. Unless `ternary_limit` is 0, blocks that contain zeros are ternary. Return 0 if a value is not finite. */
EXPORT int nf2_pack(const float *values, int64_t count, const float *subtrahend, struct tally *tally, float small,
                    float large, float limit, float large_square, float small_square, float scale_max,
                    float ternary_limit, float *scales, uint8_t *packed) {
    ALIGNED float buffer[BLOCK], sizes[BLOCK], squares[BLOCK], larges[BLOCK];
    uint8_t quads[BLOCK / 4];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const float *from = subtrahend ? difference_at(values, subtrahend, start, count, buffer)
                                       : block_at(values, start, count, buffer);
        int here = at_most(count - start, BLOCK);
        uint32_t bits = largest_of(from);
        if (bits >= INFINITE) return 0;
        float largest = float_of(bits);
        fetch_ahead(values + start);
        float unit = largest < SMALLEST_NORMAL ? SMALLEST_NORMAL : largest;
        for (int i = 0; i < BLOCK; i++) {
            sizes[i] = fabsf(from[i]) / unit;
            squares[i] = sizes[i] * sizes[i];
        }
        int counted = ternary_limit != 0.0f && bits ? count_nonzero(from) : here, is_ternary = counted < here;
        float threshold = sqrtf(sum_by_halves(squares) / (float)counted) * (is_ternary ? ternary_limit : limit);
        if (subtrahend) fetch_ahead(subtrahend + start);
        classify(from, sizes, threshold, larges, quads);
        float product = sum_by_halves(sizes) * small;
        product += sum_by_halves(larges) * large;
        float weight = (float)large_ones(quads) * large_square;
        weight += (float)here * small_square;
        float scale = (is_ternary ? sum_by_halves(larges) / (float)large_ones(quads) : product / weight) * largest;
        scale = scale < scale_max ? scale : scale_max;
        scales[start / BLOCK] = is_ternary ? -scale : scale;
        if (here == BLOCK) memcpy(packed + start / 4, quads, sizeof quads);
        else memcpy(packed + start / 4, quads, (size_t)(here + 3) / 4);
        tally_tiles(tally, subtrahend, start + here, count);
    }
    return 1;
}

/* Set the bit of each of a block's values that has the sign of `side`, which is 1 or -1. */
INLINE void pack_side(const float *values, float side, uint8_t *packed) {
    if (TRY_AVX2(pack_side_avx2(values, side, packed))) return;
    uint8_t codes[BLOCK];
    for (int i = 0; i < BLOCK; i++) codes[i] = values[i] * side > 0.0f;
    for (int i = 0; i < BLOCK / 8; i++) {
        uint64_t eight;
        memcpy(&eight, codes + 8 * i, sizeof eight);
        packed[i] = (uint8_t)(eight * UINT64_C(0x0102040810204080) >> 56); /* Gathers each byte's lowest bit. */
    }
}

INLINE int count_set(const uint8_t *packed, int count) {
    int set = count % 8 ? __builtin_popcount(packed[count / 8] & ((1u << count % 8) - 1)) : 0;
    for (int i = 0; i < count / 8; i++) set += __builtin_popcount(packed[i]);
    return set;
}

/* `sum` is that of `count` magnitudes, each divided by BLOCK. */
INLINE float mean_size(float sum, int count, float scale_max) {
    float mean = sum / ((float)(count ? count : 1) / BLOCK);
    return mean < scale_max ? mean : scale_max;
}

INLINE float sum_of_side(const float *values, const float *sizes, float side) {
    ALIGNED float chosen[BLOCK];
    for (int i = 0; i < BLOCK; i++) chosen[i] = values[i] * side > 0.0f ? sizes[i] : 0.0f;
    return sum_by_halves(chosen);
}

/* Write the bits of a one-sided block, and return its stored scale. */
INLINE float pack_one_sided(const float *values, const float *sizes, float scale_max, uint8_t *packed) {
    float above = sum_of_side(values, sizes, 1.0f);
    float below = sum_of_side(values, sizes, -1.0f);
    uint32_t is_negative = below > above;
    pack_side(values, is_negative ? -1.0f : 1.0f, packed);
    float scale = mean_size(is_negative ? below : above, count_set(packed, BLOCK), scale_max);
    return float_of((bits_of(-scale) & ~1u) | is_negative);
}

/* Like nf2_pack, with one bit per value. */
EXPORT int sign_pack(const float *values, int64_t count, const float *subtrahend, struct tally *tally, float scale_max,
                     float *scales, uint8_t *packed) {
    ALIGNED float buffer[BLOCK], sizes[BLOCK];
    uint8_t codes[BLOCK / 8];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const float *from = subtrahend ? difference_at(values, subtrahend, start, count, buffer)
                                       : block_at(values, start, count, buffer);
        int here = at_most(count - start, BLOCK);
        fetch_ahead(values + start);
        for (int i = 0; i < BLOCK; i++) sizes[i] = fabsf(from[i]) / BLOCK;
        float sum = sum_by_halves(sizes);
        if (bits_of(sum) >= INFINITE) return 0;
        if (subtrahend) fetch_ahead(subtrahend + start);
        int nonzero = count_nonzero(from);
        if (0 < nonzero && nonzero < here) {
            scales[start / BLOCK] = pack_one_sided(from, sizes, scale_max, codes);
        } else {
            scales[start / BLOCK] = mean_size(sum, here, scale_max);
            pack_side(from, -1.0f, codes);
        }
        if (here == BLOCK) memcpy(packed + start / 8, codes, sizeof codes);
        else memcpy(packed + start / 8, codes, (size_t)(here + 7) / 8);
        tally_tiles(tally, subtrahend, start + here, count);
    }
    return 1;
}

/* Encode `values` as E3M0. Return 0 if a value is not finite. */
EXPORT int e3m0_pack(const float *values, int64_t count, float *scales, uint8_t *packed) {
    ALIGNED float buffer[BLOCK];
    uint8_t codes[BLOCK];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const float *from = block_at(values, start, count, buffer);
        uint32_t bits = largest_of(from);
        if (bits >= INFINITE) return 0;
        float largest = float_of(bits);
        scales[start / BLOCK] = largest;
        float inverse = 1.0f / largest;
        if (bits_of(inverse) >= INFINITE) inverse = 0.0f;
        for (int i = 0; i < BLOCK; i++) {
            uint32_t part = bits_of(from[i] * inverse);
            /* Adding half the mantissa range rounds the exponent to the nearest power of two. */
            int32_t power = (int32_t)(((part & SIGNLESS) + (1u << 22)) >> 23) - (127 - 7);
            power = power < 0 ? 0 : power > 7 ? 7 : power;
            codes[i] = (uint8_t)((uint32_t)power | (part >> 28 & 8u));
        }
        uint8_t *to = packed + start / 2;
        for (int i = 0; i < (at_most(count - start, BLOCK) + 1) / 2; i++)
            to[i] = (uint8_t)(codes[2 * i] | codes[2 * i + 1] << 4);
    }
    return 1;
}

INLINE void decode_e3m0(const struct input *from, int64_t start, int64_t count, float *values) {
    const int each = 2;
    const float *levels = from->levels;
    for (int64_t at = 0; at < count; at += BLOCK) {
        float scale = from->scales[(start + at) / BLOCK];
        const uint8_t *packed = from->packed + (start + at) / each;
        int here = at_most(count - at, BLOCK), whole = here / each;
        float *to = values + at;
        for (int i = 0; i < whole; i++) {
            /* Copy through a temporary so that the compiler can use one vector load and store. */
            float together[4];
            memcpy(together, levels + packed[i] * each, (size_t)each * sizeof *together);
            for (int j = 0; j < each; j++) together[j] *= scale;
            memcpy(to + i * each, together, (size_t)each * sizeof *together);
        }
        for (int i = whole * each; i < here; i++) to[i] = levels[packed[whole] * each + i % each] * scale;
    }
}

/* Decode whole NF2 blocks, 16 values at a time, from their magnitude and sign bits without the table. */
INLINE void decode_nf2_blocks(const struct input *from, int64_t start, int64_t count, float *restrict values) {
    static const uint32_t places[LANES] = {
        1u << 0,  1u << 2,  1u << 4,  1u << 6,  1u << 8,  1u << 10, 1u << 12, 1u << 14,
        1u << 16, 1u << 18, 1u << 20, 1u << 22, 1u << 24, 1u << 26, 1u << 28, 1u << 30,
    };
    for (int64_t at = 0; at < count; at += BLOCK) {
        struct nf2_block block = nf2_block_at(from, start + at);
        if (TRY_AVX2(decode_avx2(block, values + at))) continue;
        uint32_t small = bits_of(block.small), to_large = small ^ bits_of(block.large);
        for (int word = 0; word < BLOCK / LANES; word++) {
            uint32_t codes = codes_at(block, word * LANES);
#pragma GCC unroll 2
            for (int i = 0; i < LANES; i++) {
                uint32_t is_large = -(uint32_t)((codes & places[i]) != 0);
                uint32_t is_negative = -(uint32_t)((codes & places[i] << 1) != 0);
                uint32_t bits = small ^ (to_large & is_large) ^ (~SIGNLESS & is_negative);
                memcpy(values + at + word * LANES + i, &bits, sizeof bits);
            }
        }
    }
}

INLINE float nf2_value(struct nf2_block block, int at) {
    int code = block.packed[at / 4] >> 2 * (at % 4);
    float size = code & 1 ? block.large : block.small;
    return code & 2 ? -size : size;
}

INLINE void decode_nf2(const struct input *from, int64_t start, int64_t count, float *values) {
    int64_t whole = count / BLOCK * BLOCK;
    decode_nf2_blocks(from, start, whole, values);
    for (int i = 0; i < count - whole; i++) values[whole + i] = nf2_value(nf2_block_at(from, start + whole), i);
}

/* Decode a whole block of 1-bit codes, four values at a time. */
INLINE void decode_sign_block(struct sign_block block, float *restrict values) {
    if (TRY_AVX2(decode_signs_avx2(block, values))) return;
    float fours[16][4];
    for (int code = 0; code < 16; code++)
        for (int i = 0; i < 4; i++) fours[code][i] = code >> i & 1 ? block.set : block.clear;
    for (int i = 0; i < BLOCK / 8; i++) {
        memcpy(values + 8 * i, fours[block.packed[i] & 15], sizeof *fours);
        memcpy(values + 8 * i + 4, fours[block.packed[i] >> 4], sizeof *fours);
    }
}

INLINE void decode_signs(const struct input *from, int64_t start, int64_t count, float *values) {
    int64_t whole = count / BLOCK * BLOCK;
    for (int64_t at = 0; at < whole; at += BLOCK) decode_sign_block(sign_block_at(from, start + at), values + at);
    for (int i = 0; i < count - whole; i++) {
        struct sign_block last = sign_block_at(from, start + whole);
        values[whole + i] = last.packed[i / 8] >> i % 8 & 1 ? last.set : last.clear;
    }
}

/* `start` must be a multiple of BLOCK. */
INLINE void unpack_at(const struct input *from, int64_t start, int64_t count, float *values) {
    if (from->each == 8) decode_signs(from, start, count, values);
    else if (from->each == 4) decode_nf2(from, start, count, values);
    else decode_e3m0(from, start, count, values);
}

/* Decode `ranges` and concatenate them. */
EXPORT void unpack(const struct input *from, const int64_t (*ranges)[2], int64_t ranges_count, float *values) {
    for (int64_t row = 0; row < ranges_count; row++) {
        int64_t count = ranges[row][1] - ranges[row][0];
        unpack_at(from, ranges[row][0], count, values);
        values += count;
    }
}

/* Return the values at `start`, a multiple of BLOCK. Quantized values are decoded into `buffer`. */
INLINE const float *read_at(const struct input *from, int64_t start, int here, float *buffer) {
    if (from->values) return from->values + start;
    unpack_at(from, start, here, buffer);
    return buffer;
}

/* Average one tile. */
INLINE void average_of(const float *const *inputs, const double *weights, int inputs_count, double weight_sum, int here,
                       float *out) {
    ALIGNED double sums[TILE];
    for (int i = 0; i < here; i++) sums[i] = 0.0 + (double)inputs[0][i] * weights[0];
    for (int input = 1; input < inputs_count; input++)
        for (int i = 0; i < here; i++) sums[i] += (double)inputs[input][i] * weights[input];
    for (int i = 0; i < here; i++) out[i] = (float)(sums[i] / weight_sum);
}

/* Compute the weighted average. With `factors`, also add to `dots` each input's dot product with the factor-weighted
 * sum of all inputs, and return that sum's squared norm. `buffers` holds a tile per input, and `pointers` a pointer. */
EXPORT double average(const struct input *inputs, const double *weights, const float *factors, int inputs_count,
                      double weight_sum, int64_t count, float *buffers, const float **pointers, float *out,
                      double *dots) {
    double square = 0.0;
    int64_t start = 0;
    if (!factors && are_nf2(inputs, inputs_count))
        while (start + BLOCK <= count &&
               TRY_AVX2(average_nf2_avx2(inputs, weights, inputs_count, weight_sum, start, out + start)))
            start += BLOCK;
    for (; start < count; start += TILE) {
        int here = at_most(count - start, TILE);
        for (int input = 0; input < inputs_count; input++)
            pointers[input] = read_at(inputs + input, start, here, buffers + (int64_t)input * TILE);
        average_of(pointers, weights, inputs_count, weight_sum, here, out + start);
        if (!factors) continue;
        float total[TILE] = {0.0f};
        for (int input = 0; input < inputs_count; input++)
            for (int i = 0; i < here; i++) total[i] += pointers[input][i] * factors[input];
        square += product(total, total, here);
        for (int input = 0; input < inputs_count; input++) dots[input] += product(pointers[input], total, here);
    }
    return square;
}

/* Continue the running sums of squares of `columns` vectors over a range, strictly in order. Each addition must wait
 * for the previous one, so four vectors are processed together. */
INLINE void add_squares(const float *const *vectors, int columns, int from, int to, double *sums) {
    for (int first = 0; first < columns; first += 4) {
        const float *values[4];
        double running[4];
        for (int i = 0; i < 4; i++) {
            int column = at_most(first + i, columns - 1);
            values[i] = vectors[column];
            running[i] = sums[column];
        }
        for (int at = from; at < to; at++)
#pragma GCC unroll 4
            for (int i = 0; i < 4; i++) running[i] += (double)values[i][at] * (double)values[i][at];
        for (int i = 0; i < at_most(columns - first, 4); i++) sums[first + i] = running[i];
    }
}

/* For each of the ascending `ranges`, sum the squares of every input and of their average into a row of `sums`.
 * `buffers` holds a tile per input and one more, and `pointers` as many pointers. */
EXPORT void ordered_squares(const struct input *inputs, const double *weights, int inputs_count, double weight_sum,
                            int64_t count, const int64_t (*ranges)[2], int64_t ranges_count, float *buffers,
                            const float **pointers, double *sums) {
    float *mean = buffers + (int64_t)inputs_count * TILE;
    pointers[inputs_count] = mean;
    for (int64_t start = 0, row = 0; start < count && row < ranges_count; start += BLOCK) {
        int here = at_most(count - start, BLOCK);
        int is_inside = here == BLOCK && ranges[row][0] <= start && start + BLOCK < ranges[row][1];
        if (is_inside && are_nf2(inputs, inputs_count) &&
            TRY_AVX2(average_nf2_avx2(inputs, weights, inputs_count, weight_sum, start, mean)) &&
            TRY_AVX2(add_nf2_squares_avx2(inputs, inputs_count, start, mean, sums + row * (inputs_count + 1))))
            continue;
        for (int input = 0; input < inputs_count; input++)
            pointers[input] = read_at(inputs + input, start, here, buffers + (int64_t)input * TILE);
        average_of(pointers, weights, inputs_count, weight_sum, here, mean);
        for (; row < ranges_count && ranges[row][0] < start + here; row++) {
            int from = ranges[row][0] > start ? (int)(ranges[row][0] - start) : 0;
            int to = at_most(ranges[row][1] - start, here);
            add_squares(pointers, inputs_count + 1, from, to, sums + row * (inputs_count + 1));
            if (ranges[row][1] > start + here) break;
        }
    }
}

/* Return the new global weight and store the new momentum. `rest` is 1 - eta and `pull` is eta * mu. */
INLINE float stepped(float parent, float delta, float momentum, float mu, float rest, float pull,
                     float *next_momentum) {
    float mean = parent - delta;
    float moved = parent - mean;
    *next_momentum = momentum * mu + moved;
    return moved * rest - *next_momentum * pull + mean;
}

/* Take a Nesterov step, and accumulate the new global weights into `tally` if it is not NULL. */
EXPORT void nesterov(const float *parent, const struct input *delta, const float *momentum, int64_t count, float mu,
                     float rest, float pull, float *restrict next_parent, float *restrict next_momentum,
                     struct tally *tally) {
    ALIGNED float buffer[BLOCK];
    for (int64_t start = 0; start < count; start += BLOCK) {
        int here = at_most(count - start, BLOCK);
        fetch_ahead(parent + start);
        const float *deltas = read_at(delta, start, here, buffer);
        fetch_ahead(momentum + start);
        for (int64_t i = 0, at = start; i < here; i++, at++)
            next_parent[at] = stepped(parent[at], deltas[i], momentum[at], mu, rest, pull, next_momentum + at);
        tally_tiles(tally, next_parent, start + here, count);
    }
}

/* live <- live - (base - subtrahend) + the global weights that `nesterov` would produce. With `from_zero`, the old
 * values of `live` count as zero and are not read. */
EXPORT void rebase(const float *parent, const struct input *delta, const float *momentum, int64_t count, float mu,
                   float rest, float pull, const float *base, const struct input *subtrahend, int from_zero,
                   float *live) {
    static const float zeros[BLOCK];
    ALIGNED float buffer[BLOCK], subtrahend_buffer[BLOCK], result[BLOCK], next_momentum;
    int may_stream = from_zero && (uintptr_t)live % 32 == 0;
    for (int64_t start = 0; start < count; start += BLOCK) {
        int here = at_most(count - start, BLOCK);
        fetch_ahead(parent + start);
        const float *deltas = read_at(delta, start, here, buffer);
        fetch_ahead(momentum + start);
        const float *off = subtrahend ? read_at(subtrahend, start, here, subtrahend_buffer) : zeros;
        const float *old = from_zero ? zeros : live + start;
        if (!may_stream) fetch_ahead(live + start);
        for (int64_t i = 0, at = start; i < here; i++, at++) {
            float global_weight = stepped(parent[at], deltas[i], momentum[at], mu, rest, pull, &next_momentum);
            result[i] = old[i] - (base[at] - off[i]) + global_weight;
        }
        if (may_stream && here == BLOCK && TRY_AVX2(stream_avx2(result, live + start))) continue;
        memcpy(live + start, result, (size_t)here * sizeof *result);
    }
    (void)TRY_AVX2(_mm_sfence()); /* Streaming stores are not ordered with later ones. */
}

/* Accumulate `values`, minus `subtrahend` if it is not NULL. Return the subtrahend's squared norm. */
EXPORT double count_values(const float *values, const struct input *subtrahend, int64_t count, struct tally *tally) {
    ALIGNED float buffer[TILE], apart[TILE];
    double subtrahend_square = 0.0;
    for (int64_t start = 0; start < count; start += TILE) {
        int here = at_most(count - start, TILE);
        for (int i = 0; i < here; i += BLOCK) fetch_ahead(values + start + i);
        if (subtrahend) {
            const float *off = read_at(subtrahend, start, here, buffer);
            for (int i = 0; i < here; i++) apart[i] = values[start + i] - off[i];
            subtrahend_square += product(off, off, here);
        }
        tally_up(tally, subtrahend ? apart : values + start, here);
    }
    return subtrahend_square;
}

/* out <- values - subtrahend. `out` may alias `values`. */
EXPORT void subtract(const float *values, const struct input *subtrahend, int64_t count, float *out) {
    ALIGNED float buffer[TILE];
    for (int64_t start = 0; start < count; start += TILE) {
        int here = at_most(count - start, TILE);
        const float *off = read_at(subtrahend, start, here, buffer);
        for (int i = 0; i < here; i++) out[start + i] = values[start + i] - off[i];
    }
}

INLINE void sign_squares(const struct input *from, int64_t count, double *sums) {
    for (int64_t start = 0; start < count; start += BLOCK) {
        struct sign_block block = sign_block_at(from, start);
        int here = at_most(count - start, BLOCK);
        int nonzero = block.clear == 0.0f ? count_set(block.packed, here) : here;
        sums[start / BLOCK] = nonzero * (double)block.set * (double)block.set;
    }
}

/* Compute each quantized block's sum of squares. */
EXPORT void squares(const struct input *from, int64_t count, double *sums) {
    if (from->each == 8) {
        sign_squares(from, count, sums);
        return;
    }
    double of_byte[256] = {0.0};
    for (int byte = 0; byte < 256; byte++)
        for (int i = 0; i < from->each; i++) {
            double level = from->levels[byte * from->each + i];
            of_byte[byte] += level * level;
        }
    for (int64_t start = 0; start < count; start += BLOCK) {
        const uint8_t *packed = from->packed + start / from->each;
        int here = at_most(count - start, BLOCK), whole = here / (int)from->each, at = 0;
        double sums_apart[4] = {0.0}, scale = from->scales[start / BLOCK];
        if (scale < 0.0) {
            int ones = here == BLOCK ? large_ones(packed) : 0;
            for (int i = 0; i < here % BLOCK; i++) ones += packed[i / 4] >> 2 * (i % 4) & 1;
            sums[start / BLOCK] = ones * scale * scale;
            continue;
        }
        if (from->each == 4 && here == BLOCK) {
            sums_apart[0] = whole * of_byte[0] + large_ones(packed) * (of_byte[1] - of_byte[0]);
            at = whole;
        }
        for (; at + 4 <= whole; at += 4)
            for (int i = 0; i < 4; i++) sums_apart[i] += of_byte[packed[at + i]];
        for (; at < whole; at++) sums_apart[0] += of_byte[packed[at]];
        double sum = sums_apart[0] + sums_apart[1] + sums_apart[2] + sums_apart[3];
        for (int i = whole * (int)from->each; i < here; i++) {
            double level = from->levels[packed[whole] * from->each + i % from->each];
            sum += level * level;
        }
        sums[start / BLOCK] = sum * scale * scale;
    }
}

/* Return word `number` of the direction for `key`, a (start, step) pair. See docs/PROTOCOL.md. */
INLINE uint64_t direction_word(const uint64_t *key, uint64_t number) {
    uint64_t word = key[0] + key[1] * (number + 1);
    word = (word ^ word >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    word = (word ^ word >> 27) * UINT64_C(0x94D049BB133111EB);
    return word ^ word >> 31;
}

/* Expand a word to one byte per sign, 1 for minus and 0 for plus. Assumes a little-endian machine. */
INLINE void minus_signs(uint64_t word, uint8_t *minus) {
    for (int i = 0; i < 8; i++) {
        uint64_t bits = word >> i & UINT64_C(0x0101010101010101);
        memcpy(minus + 8 * i, &bits, sizeof bits);
    }
}

/* out <- weights + step * direction, where `weights` starts at word `first` of the direction. */
EXPORT void perturb(const float *weights, const uint64_t *key, int64_t first, int64_t count, float step, float *out) {
    for (int64_t word = 0; word < count / SIGNS; word++, weights += SIGNS, out += SIGNS) {
        uint8_t minus[SIGNS];
        minus_signs(direction_word(key, (uint64_t)(first + word)), minus);
        for (int i = 0; i < SIGNS; i++) out[i] = weights[i] + (minus[i] ? -step : step);
    }
}

/* Add each direction times its coefficient to `numbers`, which starts at word `first`. */
EXPORT void move(uint32_t *numbers, const uint64_t *keys, const uint32_t *coefficients, int64_t moves, int64_t first,
                 int64_t count) {
    uint32_t all = 0;
    for (int64_t i = 0; i < moves; i++) all += coefficients[i];
    for (int64_t word = 0; word < count / SIGNS; word++, numbers += SIGNS) {
        uint32_t sums[SIGNS];
        for (int i = 0; i < SIGNS; i++) sums[i] = numbers[i] + all;
        for (int64_t each = 0; each < moves; each++) {
            uint8_t minus[SIGNS];
            uint32_t twice = 2 * coefficients[each];
            minus_signs(direction_word(keys + 2 * each, (uint64_t)(first + word)), minus);
            for (int i = 0; i < SIGNS; i++) sums[i] -= twice & -(uint32_t)minus[i];
        }
        memcpy(numbers, sums, sizeof sums);
    }
}
