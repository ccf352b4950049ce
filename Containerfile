# The default image contains only the statically linked binary: `podman build -t heddle .`
# The `qemu` image adds QEMU, for nodes: `podman build --target qemu -t heddle-qemu .`
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /heddle
COPY . .
# Remap paths and fix timestamps, so that the build is reproducible.
ENV RUSTFLAGS="-C target-feature=+crt-static --remap-path-prefix=/heddle=. --remap-path-prefix=/usr/local/cargo=cargo" \
    SOURCE_DATE_EPOCH=0
RUN cargo build --locked --profile dist --target "$(uname -m)-unknown-linux-gnu" -p heddle-cli \
    && install -D target/*-unknown-linux-gnu/dist/heddle /out/usr/bin/heddle \
    && install -d -m 1777 /out/tmp \
    && install -d /data \
    && install -D /etc/ssl/certs/ca-certificates.crt /out/etc/ssl/certs/ca-certificates.crt

FROM docker.io/library/debian:bookworm-slim AS qemu
RUN apt-get update && apt-get install -y --no-install-recommends qemu-system-x86 qemu-system-misc seabios ipxe-qemu \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /out /
COPY --from=build --chown=65532:65532 /data /var/lib/heddle
USER 65532:65532
ENV HOME=/tmp
ENTRYPOINT ["/usr/bin/heddle"]

FROM scratch
COPY --from=build /out /
COPY --from=build --chown=65532:65532 /data /var/lib/heddle
USER 65532:65532
ENV HOME=/tmp
ENTRYPOINT ["/usr/bin/heddle"]
