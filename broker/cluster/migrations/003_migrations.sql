-- Records the applied migrations. From here on, cluster.schema_version is the oldest version whose brokers may join.

CREATE TABLE odradek.migrations (
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);
