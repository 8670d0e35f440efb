# To use binaries that are already built, name an image that has /pflex and /pflex-csi.
ARG BINARIES=build

FROM rust:1.95.0-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/root/.cache/pflex \
    --mount=type=cache,target=/src/target \
    make csi && strip -o /pflex target/release/pflex && strip -o /pflex-csi target/release/pflex-csi

# Without the second default, buildah 1.28 skips the stage `build` as unused, and then cannot find it.
# hadolint ignore=DL3006
FROM ${BINARIES:-build} AS binaries

FROM debian:bookworm-slim
# The CSI node plugin formats and mounts volumes, and the attach service loads kernel modules.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends \
        ca-certificates e2fsprogs kmod libstdc++6 mount util-linux xfsprogs \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/*
# New volumes take their owner from these directories.
RUN install -d -o 65532 -g 65532 /var/lib/pflex /var/lib/pflex-join
COPY --from=binaries /pflex /pflex-csi /usr/bin/
COPY deploy/container/pflex-container /usr/bin/pflex-container
USER 65532:65532
ENV HOME=/var/lib/pflex
ENTRYPOINT ["pflex-container"]
CMD ["--help"]
