# Runs a node in a container.
# CPU only:     docker build -t gossamer .
# NVIDIA GPUs:  docker build -t gossamer --build-arg ACCELERATOR=cuda .    (run it with --gpus all)
FROM python:3.14-slim-trixie AS build

ARG ACCELERATOR=cpu

RUN python -m venv /opt/gossamer
ENV PATH=/opt/gossamer/bin:$PATH PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1

# Install torch first, in its own layer: it is by far the largest dependency and changes least often.
WORKDIR /source
COPY constraints.txt ./
RUN case "$ACCELERATOR" in \
        cpu) export PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu ;; \
        cuda) ;; \
        *) echo "ACCELERATOR must be cpu or cuda, not $ACCELERATOR" >&2; exit 1 ;; \
    esac \
    && pip install -c constraints.txt "$(grep -om1 '^torch==[0-9.]*' constraints.txt)"

# The compiler is for the merge kernels.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev
COPY pyproject.toml README.md LICENSE ./
COPY scripts/requirements.py scripts/build_backend.py scripts/kernel_build.py scripts/
RUN python scripts/requirements.py huggingface > requirements.txt \
    && pip install -c constraints.txt -r requirements.txt
COPY gossamer gossamer
COPY p2p p2p
COPY gossip gossip
COPY training training
COPY node node
COPY netsim netsim
COPY cli cli
RUN pip install --no-deps -c constraints.txt libp2p .


FROM python:3.14-slim-trixie

# Triton needs a C compiler for torch.compile on a GPU.
ARG ACCELERATOR=cpu
RUN if [ "$ACCELERATOR" = cuda ]; then \
        apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -r /var/lib/apt/lists; \
    fi

RUN useradd --uid 10001 --user-group --no-create-home --home-dir /data --shell /usr/sbin/nologin gossamer \
    && install -d -m 0700 -o gossamer -g gossamer /data

COPY --from=build /opt/gossamer /opt/gossamer
# Models from the Hugging Face hub are also cached in the volume.
ENV PATH=/opt/gossamer/bin:$PATH GOSSAMER_HOME=/data HF_HOME=/data/huggingface PYTHONUNBUFFERED=1

# The volume holds all of a node's state: key, settings, run and checkpoints. A new container resumes from it.
USER gossamer
WORKDIR /data
VOLUME /data
EXPOSE 4100

# Healthy means that the node is running and responding. Check its status output for training progress.
HEALTHCHECK --interval=60s --timeout=30s --start-period=300s --retries=3 CMD ["gossamer", "status", "--quiet"]

# On SIGTERM the node checkpoints and says goodbye. Allow more than Docker's default 10 s: docker stop -t 1800
STOPSIGNAL SIGTERM
ENTRYPOINT ["gossamer"]
CMD ["run"]
