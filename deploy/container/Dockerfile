# Build from the root of the repository: docker build -f deploy/container/Dockerfile -t mcomp .
# docs/operate/containers.md shows how to run the image.
# The default is one server on loopback, for `docker exec`. For a cluster, mount its files at /etc/mcomp.
# scripts/packaging/test-image builds and runs this file.
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p mcomp-cli -p mcomp-preload && scripts/packaging/licenses >target/LICENSES.txt

FROM debian:bookworm-slim
RUN useradd --uid 7401 --user-group mcomp && install -d -o mcomp -g mcomp /var/lib/mcomp
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -r /var/lib/apt/lists/*
COPY --from=build /src/target/release/mcomp /usr/bin/
COPY --from=build /src/target/release/libmcomp_preload.so /usr/lib/mcomp/
COPY --from=build /src/target/LICENSES.txt /usr/share/doc/mcomp/
COPY deploy/container/mcomp.cfg /etc/mcomp/
USER 7401:7401
VOLUME /var/lib/mcomp
EXPOSE 7401 7501 9401
ENTRYPOINT ["mcomp"]
CMD ["up"]
