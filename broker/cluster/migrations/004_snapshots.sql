-- Cluster snapshots, and the objects that they keep. See "Snapshots and restore" in docs/design/cluster.md.

ALTER TABLE odradek.cluster
    ADD logical_time bigint NOT NULL DEFAULT 0,
    ADD generation bigint NOT NULL DEFAULT 0,  -- the logical time of the latest restore
    ADD min_producer_id bigint NOT NULL DEFAULT 0;  -- lower ids were assigned before that restore

-- A row exists from before its snapshot is read until after its object is deleted.
CREATE TABLE odradek.snapshots (
    key text PRIMARY KEY,
    logical_time bigint NOT NULL,  -- for a snapshot of an earlier generation, the time of the restore
    started_at timestamptz NOT NULL DEFAULT now(),
    writer_id bigint,  -- null once the attempt has ended
    is_complete boolean NOT NULL DEFAULT false
);
CREATE INDEX ON odradek.snapshots (logical_time);

CREATE FUNCTION odradek.read_logical_time() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT logical_time FROM odradek.cluster);
END $$;

-- A hybrid logical clock: it follows the wall clock in milliseconds, but increases with every call.
CREATE FUNCTION odradek.advance_logical_time() RETURNS bigint LANGUAGE sql AS $$
    UPDATE odradek.cluster SET logical_time = greatest(logical_time + 1, (extract(epoch FROM now()) * 1000)::bigint)
    RETURNING logical_time;
$$;

-- The logical times of the first and the last snapshot that may refer to an object.
ALTER TABLE odradek.objects
    ADD first_snapshot bigint NOT NULL DEFAULT 0,
    ADD last_snapshot bigint NOT NULL DEFAULT 0;  -- set together with unreferenced_at; 0 if there is no such snapshot
ALTER TABLE odradek.objects ALTER first_snapshot SET DEFAULT odradek.read_logical_time();

CREATE FUNCTION odradek.set_last_snapshot() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    SELECT coalesce(max(logical_time), 0) INTO NEW.last_snapshot FROM odradek.snapshots
    WHERE logical_time >= NEW.first_snapshot;
    RETURN NEW;
END $$;
CREATE TRIGGER set_last_snapshot BEFORE UPDATE OF unreferenced_at ON odradek.objects
FOR EACH ROW EXECUTE FUNCTION odradek.set_last_snapshot();

-- Return objects that have been marked for delay_ms, and that no snapshot needs.
-- It writes, so that a synchronous standby has the marks.
CREATE OR REPLACE FUNCTION odradek.list_garbage(
    writer bigint, operation bigint, confirmed bigint, delay_ms bigint, max_count integer
) RETURNS SETOF text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM odradek.begin_operation(writer, operation, confirmed);
    RETURN QUERY SELECT key FROM odradek.objects
    WHERE last_snapshot NOT IN (SELECT logical_time FROM odradek.snapshots)  -- implied by the next line, but faster
      AND NOT EXISTS (SELECT FROM odradek.snapshots WHERE logical_time BETWEEN first_snapshot AND last_snapshot)
      AND unreferenced_at <= now() - delay_ms * interval '1 millisecond' LIMIT max_count;
END $$;

-- A snapshot is due unless this generation has a recent one, or another live writer is taking one.
CREATE FUNCTION odradek.is_snapshot_due(writer bigint, interval_ms bigint) RETURNS boolean LANGUAGE sql AS $$
    SELECT NOT EXISTS (
        SELECT FROM odradek.snapshots s, odradek.cluster c
        WHERE s.is_complete AND s.logical_time > c.generation
              AND s.started_at > now() - interval_ms * interval '1 millisecond' AND s.started_at <= now()
           OR s.writer_id IN (SELECT writer_id FROM odradek.heartbeats WHERE writer_id <> writer)
    );
$$;

-- Return the row of a new snapshot, or no row if none is due.
CREATE FUNCTION odradek.begin_snapshot(writer bigint, interval_ms bigint) RETURNS SETOF odradek.snapshots
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM odradek.lock_writer(writer);
    PERFORM FROM odradek.cluster FOR UPDATE;
    IF odradek.is_snapshot_due(writer, interval_ms) THEN
        -- After the clock has been set back, snapshots from the future would never expire.
        UPDATE odradek.snapshots SET started_at = now() WHERE started_at > now();
        PERFORM odradek.advance_logical_time();
        RETURN QUERY INSERT INTO odradek.snapshots (key, logical_time, writer_id)
        SELECT format('snapshots/%s-%s', generation, logical_time), logical_time, writer FROM odradek.cluster RETURNING *;
    END IF;
END $$;

-- End the writer's attempts. completed_key is null after a failure.
CREATE FUNCTION odradek.end_snapshot(writer bigint, operation bigint, confirmed bigint, completed_key text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        UPDATE odradek.snapshots SET writer_id = NULL, is_complete = key IS NOT DISTINCT FROM completed_key
        WHERE writer_id = writer;
    END IF;
END $$;

CREATE FUNCTION odradek.forget_snapshots(writer bigint, operation bigint, confirmed bigint, keys text[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        DELETE FROM odradek.snapshots WHERE key = ANY (keys);
    END IF;
END $$;
