# One broker for those who use the apache/kafka image: same user, variables, volumes, start script and tools.
# Build from the repository root: make image
#
# BASE is any Debian with Python 3.11 or newer in its archive; --build-arg BASE=… takes another one.
ARG BASE=debian:trixie-20251117-slim

# --- the broker and what it runs on; compilers, pip and setuptools stay behind in this stage ---
FROM ${BASE} AS build
RUN apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        binutils ca-certificates gcc libc6-dev python3-dev python3-venv >/dev/null
WORKDIR /src
COPY requirements.lock requirements-build.lock ./
RUN python3 -m venv /opt/build \
    && /opt/build/bin/pip install --no-cache-dir --quiet --no-deps -r requirements-build.lock \
    && python3 -m venv --without-pip /opt/odradek \
    && /opt/build/bin/pip --python /opt/odradek/bin/python install --no-cache-dir --quiet --no-compile --no-deps \
        -r requirements.lock
COPY pyproject.toml ./
COPY broker broker
COPY config config
COPY native native
COPY protocol protocol
COPY storage storage
# The byte code is made here, once: the user who runs the broker may not write it. By hash, without a check: layers do not
# keep times as they were.
RUN /opt/build/bin/python -m native.build \
    && /opt/build/bin/pip --python /opt/odradek/bin/python install --no-cache-dir --quiet --no-compile --no-deps \
        --no-build-isolation . \
    && /opt/build/bin/pip --python /opt/odradek/bin/python uninstall --quiet --yes setuptools \
    && find /opt/odradek -name '*.so' -exec strip --strip-unneeded {} + \
    && /opt/odradek/bin/python -m compileall -q --invalidation-mode unchecked-hash /opt/odradek/lib
# Kafka's scripts, each a line that calls ours; and what images of Confluent have, for those who wait on their scripts.
RUN /opt/odradek/bin/python -m odradek.broker.tools.cli.scripts /opt/kafka/bin \
    && install -d /opt/kafka/config /etc/kafka/docker /etc/confluent/docker \
    && ln -s /etc/kafka/docker/defaults.properties /opt/kafka/config/server.properties \
    && ln -s /etc/kafka/docker/run /etc/confluent/docker/run \
    && ln -s /etc/kafka/docker/run /etc/confluent/docker/launch \
    && install -m 755 /dev/null /etc/confluent/docker/bash-config \
    && install -m 755 /dev/null /etc/confluent/docker/configure \
    && install -m 755 /dev/null /etc/confluent/docker/ensure
COPY docker/entrypoint /etc/kafka/docker/run
COPY docker/healthcheck /etc/kafka/docker/healthcheck
COPY docker/defaults.properties /etc/kafka/docker/defaults.properties

# --- the image ---
FROM ${BASE}
ARG VERSION=dev
LABEL org.opencontainers.image.title="odradek" \
      org.opencontainers.image.description="A broker that speaks the Kafka protocol, without a JVM" \
      org.opencontainers.image.version="${VERSION}"
# The user has the name and the number that it has in the apache/kafka image. Group 0 may write what it owns, for
# platforms that run containers as users without a name.
RUN apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends python3-minimal libpython3-stdlib \
        >/dev/null \
    && rm -rf /usr/lib/python3.*/ensurepip /usr/lib/python3.*/pydoc_data \
    && python3 -m compileall -q --invalidation-mode unchecked-hash /usr/lib/python3.* \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb /var/cache/debconf/*-old \
        /var/log/apt /var/log/dpkg.log \
    && useradd --uid 1000 --create-home --shell /bin/bash appuser \
    && install -d -o appuser -g root -m 775 \
        /etc/kafka/secrets /var/lib/kafka/data /mnt/shared/config /opt/kafka /etc/confluent/docker
COPY --from=build /opt/odradek /opt/odradek
COPY --from=build --chown=1000:0 /opt/kafka /opt/kafka
COPY --from=build --chown=1000:0 /etc/kafka/docker /etc/kafka/docker
COPY --from=build --chown=1000:0 /etc/confluent /etc/confluent
ENV PATH=/opt/odradek/bin:/opt/kafka/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    LANG=C.UTF-8
USER appuser
VOLUME ["/etc/kafka/secrets", "/var/lib/kafka/data", "/mnt/shared/config"]
EXPOSE 9092 9093 9404
# Requests in progress are answered and everything is flushed within odradek.shutdown.timeout.ms, 20 s: let it have them.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s CMD ["/etc/kafka/docker/healthcheck"]
CMD ["/etc/kafka/docker/run"]
