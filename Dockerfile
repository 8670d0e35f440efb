FROM rust:1.95.0-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/root/.cache/pflex \
    --mount=type=cache,target=/src/target \
    make build && strip -o /pflex target/release/pflex

FROM debian:bookworm-slim
# New volumes take their owner from these directories.
RUN install -d -o 65532 -g 65532 /var/lib/pflex /var/lib/pflex-join
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /pflex /usr/bin/pflex
COPY deploy/container/pflex-container /usr/bin/pflex-container
USER 65532:65532
ENV HOME=/var/lib/pflex
ENTRYPOINT ["pflex-container"]
CMD ["--help"]
