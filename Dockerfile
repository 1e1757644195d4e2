# The static command, for `COPY --from`. It contains the time zones, so it only needs the authorities for TLS.
#
#     cargo xtask package && docker build --tag tenure --file Dockerfile target/dist

FROM --platform=$BUILDPLATFORM debian:stable-slim AS authorities
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates

FROM scratch
ARG TARGETARCH
COPY --from=authorities /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --chmod=755 tenure-linux-$TARGETARCH /usr/local/bin/tenure
COPY tenure-licenses.txt /usr/local/share/doc/tenure/copyright
USER 65534
ENTRYPOINT ["/usr/local/bin/tenure"]
