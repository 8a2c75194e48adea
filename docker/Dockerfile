# A drop-in replacement for the apache/kafka image: same user, environment variables, volumes, entrypoint and tools.
# Build from the repository root with `make image`.
#
# BASE can be any Debian release that ships Python 3.11 or newer: --build-arg BASE=...
ARG BASE=debian:trixie-20251117-slim

# Python, for both of the following stages. The CA certificates verify JWKS endpoints and object stores.
# Health checks that were written for other images use nc, and the tools that BusyBox provides.
# Precompile the bytecode, because the runtime user cannot write it. Use hashes, because layers do not preserve mtimes.
FROM ${BASE} AS runtime
RUN apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        busybox ca-certificates netcat-openbsd python3 >/dev/null \
    && rm -rf /var/lib/apt/lists/* \
    && apt-get clean \
    && python3 -m compileall -q --invalidation-mode unchecked-hash /usr/lib/python3.*

# Build stage. The compiler, pip and setuptools are not copied to the final image.
FROM runtime AS build
# PURE=1 skips compilation, which makes the build faster and the broker slower.
ARG PURE=
RUN apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        python3-venv $([ "$PURE" = 1 ] || echo gcc libc6-dev python3-dev) >/dev/null
WORKDIR /src
COPY docker/requirements.lock docker/requirements-build.lock ./
# Install only wheels, because building a source distribution would download tools without checking their hashes.
RUN export PIP_REQUIRE_HASHES=1 PIP_ONLY_BINARY=:all: \
    && python3 -m venv /opt/build \
    && /opt/build/bin/pip install --no-cache-dir --quiet --no-compile -r requirements-build.lock \
    && python3 -m venv --without-pip /opt/odradek \
    && /opt/build/bin/pip --python /opt/odradek/bin/python install --no-cache-dir --quiet --no-compile \
        -r requirements.lock
COPY pyproject.toml setup.py README.md ./
COPY broker broker
COPY config config
COPY protocol protocol
COPY storage storage
COPY src src
# javaobj.v3 is unused, and Python 3.11 cannot compile it.
RUN ODRADEK_PURE=$PURE /opt/build/bin/pip wheel --no-cache-dir --quiet --no-index --no-deps --no-build-isolation . \
    && /opt/build/bin/pip --python /opt/odradek/bin/python install --no-cache-dir --quiet --no-compile --no-index \
        odradek-*.whl \
    && /opt/odradek/bin/python -m compileall -q --invalidation-mode unchecked-hash -x javaobj/v3 /opt/odradek/lib
# Wrappers named after Kafka's scripts, and the paths that tools expect in Confluent's images.
RUN /opt/odradek/bin/python -m odradek.broker.tools.cli.scripts /opt/kafka/bin \
    && install -d /opt/kafka/config /etc/kafka/docker /etc/confluent/docker \
    && ln -s /etc/kafka/docker/defaults.properties /opt/kafka/config/server.properties \
    && ln -s /etc/kafka/docker/run /etc/confluent/docker/run \
    && ln -s /etc/kafka/docker/run /etc/confluent/docker/launch \
    && install -m 755 /dev/null /etc/confluent/docker/bash-config \
    && install -m 755 /dev/null /etc/confluent/docker/configure \
    && install -m 755 /dev/null /etc/confluent/docker/ensure
COPY docker/cub /opt/kafka/bin/cub
COPY docker/entrypoint /etc/kafka/docker/run
COPY docker/healthcheck /etc/kafka/docker/healthcheck
COPY docker/defaults.properties /etc/kafka/docker/defaults.properties

# Final image.
FROM runtime
ARG VERSION=dev
LABEL org.opencontainers.image.title="odradek" \
      org.opencontainers.image.description="A Kafka-compatible broker without the JVM" \
      org.opencontainers.image.version="${VERSION}"
# Same user name and uid as in apache/kafka. Its directories are writable by group 0, for platforms that run containers
# with an arbitrary uid.
# /var/lib/kafka/remote is the mount point for a file:// object store; a named volume inherits its owner.
RUN useradd --uid 1000 --create-home --shell /bin/bash appuser \
    && install -d -o appuser -g root -m 775 \
        /etc/kafka /etc/kafka/secrets /var/lib/kafka /var/lib/kafka/data /var/lib/kafka/remote /var/log/kafka \
        /mnt/shared/config /opt/kafka /etc/confluent/docker \
        /bitnami/kafka /bitnami/kafka/data /opt/bitnami/kafka/config /opt/bitnami/scripts/kafka
COPY --from=build /opt/odradek /opt/odradek
COPY --from=build --chown=1000:0 /opt/kafka /opt/kafka
COPY --from=build --chown=1000:0 /etc/kafka/docker /etc/kafka/docker
COPY --from=build --chown=1000:0 /etc/confluent /etc/confluent
# The paths of Apache's, Confluent's and Bitnami's images. Commands for Confluent's also expect /bin/sh to be Bash.
RUN ln -s /opt/kafka/bin/* /opt/odradek/bin/odradek /usr/bin/ \
    && ln -s cub /usr/bin/ub \
    && ln -sf bash /usr/bin/sh \
    && for tool in netstat ps wget; do ln -s busybox /usr/bin/$tool; done \
    && ln -s /usr/bin/env /__cacert_entrypoint.sh \
    && for directory in /etc/kafka /etc/kafka/kraft /opt/kafka/config/kraft; do \
        install -D -o appuser -m 664 /etc/kafka/docker/defaults.properties $directory/server.properties; done \
    && ln -s /opt/kafka/bin /opt/bitnami/kafka/bin \
    && for directory in "" /opt/bitnami/scripts/kafka; do \
        ln -s /usr/bin/env $directory/entrypoint.sh && ln -s /etc/kafka/docker/run $directory/run.sh; done \
    && ln -s /usr/bin/true /opt/bitnami/scripts/kafka/setup.sh
ENV PATH=/opt/odradek/bin:/opt/kafka/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    LANG=C.UTF-8 \
    ODRADEK_IN_IMAGE=1 \
    ODRADEK_DEV_HOST=0.0.0.0
USER appuser
VOLUME ["/etc/kafka/secrets", "/var/lib/kafka/data", "/mnt/shared/config"]
EXPOSE 8081 9092 9093 9404 9405
# Graceful shutdown takes up to odradek.shutdown.timeout.ms (20 s); allow at least that long before SIGKILL.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s CMD ["/etc/kafka/docker/healthcheck"]
CMD ["/etc/kafka/docker/run"]
