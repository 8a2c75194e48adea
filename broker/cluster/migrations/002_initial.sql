-- The schema of a cluster, version 2. See docs/design/cluster.md.
--
-- Every change is one function call in autocommit mode, at READ COMMITTED, and may be repeated after a lost response.
-- A repeated call also writes: only then does its commit wait until a synchronous standby has the first call's rows.
--
-- Locks are taken in this order: the writer's advisory lock, its row, the cluster row, partition rows.
-- Error codes: OD001 the caller is fenced, OD002 committed rows have vanished, OD003 a precondition no longer holds.

CREATE SCHEMA IF NOT EXISTS odradek;

CREATE TABLE odradek.cluster (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    cluster_id text NOT NULL,
    schema_version integer NOT NULL,
    is_active boolean NOT NULL,  -- false during an import and after an export
    import_source text,  -- the fingerprint of the imported directories
    is_store_claimed boolean NOT NULL DEFAULT false,
    metadata_end_offset bigint NOT NULL DEFAULT 0,
    -- The metadata end offset at the latest release, fencing or topic deletion. A writer must have seen it to acquire a
    -- partition, so that it never uses an older leader epoch than the previous owner did.
    ownership_offset bigint NOT NULL DEFAULT 0
);

CREATE TABLE odradek.metadata_log (
    base_offset bigint PRIMARY KEY,
    command_id bytea NOT NULL,
    batch bytea NOT NULL,
    appended_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE odradek.metadata_snapshots (
    end_offset bigint PRIMARY KEY,
    snapshot bytea NOT NULL
);

-- One row per registration of a broker. Rows of fenced writers are kept, because they identify orphaned objects.
CREATE TABLE odradek.writers (
    writer_id bigint PRIMARY KEY,
    node_id integer NOT NULL,
    is_live boolean NOT NULL DEFAULT true,
    session_timeout_ms integer NOT NULL,
    last_operation bigint NOT NULL DEFAULT 0,
    trimmed_sequence bigint NOT NULL DEFAULT 0,
    topic_defaults text[],  -- key=value from the static config, which other brokers compare with theirs
    registered_at timestamptz NOT NULL DEFAULT now()
);
CREATE UNIQUE INDEX ON odradek.writers (node_id) WHERE is_live;

-- One row per live writer. It is separate, so that a heartbeat never waits for a checkpoint.
CREATE TABLE odradek.heartbeats (
    writer_id bigint PRIMARY KEY,
    counter bigint NOT NULL DEFAULT 0,
    object_floor bigint NOT NULL DEFAULT 0,  -- the writer registers no object with a lower number
    is_failing boolean NOT NULL DEFAULT false,  -- it cannot use the database or the store, so the others run probes
    passed_probe_count bigint NOT NULL DEFAULT 0  -- since it was last failing
);

-- Autovacuum's threshold must stay low: a crash or a promotion resets its count of dead rows.
CREATE TABLE odradek.wal (
    writer_id bigint,
    sequence bigint,
    directory bytea NOT NULL,
    payload bytea NOT NULL,
    object_keys text[] NOT NULL,
    PRIMARY KEY (writer_id, sequence)
) WITH (autovacuum_vacuum_scale_factor = 0, vacuum_truncate = false,
        toast.autovacuum_vacuum_scale_factor = 0, toast.vacuum_truncate = false, toast_tuple_target = 8160);
ALTER TABLE odradek.wal ALTER payload SET STORAGE EXTERNAL, ALTER directory SET STORAGE EXTERNAL;
CREATE INDEX ON odradek.wal (writer_id) WHERE object_keys <> '{}';

CREATE TABLE odradek.partitions (
    topic_id bytea,
    partition integer,
    owner bigint,
    leader_epoch integer NOT NULL DEFAULT -1,
    log_start_offset bigint NOT NULL DEFAULT 0,
    checkpoint_offset bigint NOT NULL DEFAULT 0,
    state bytea,  -- producers, leader epochs and so on at checkpoint_offset; null before the first checkpoint
    source_writers bigint[] NOT NULL DEFAULT '{}',  -- oldest first; their WALs may have records above the checkpoint
    metadata_offset bigint NOT NULL,  -- the topic existed at this metadata end offset
    PRIMARY KEY (topic_id, partition)
);

CREATE TABLE odradek.segments (
    topic_id bytea,
    partition integer,
    base_offset bigint,
    end_offset bigint NOT NULL,
    segment_id bytea NOT NULL,
    max_timestamp bigint NOT NULL,
    leader_epochs bigint[] NOT NULL,  -- epoch, start offset, epoch, start offset, ...
    object_key text NOT NULL,
    data_position bigint NOT NULL,
    size bigint NOT NULL,
    read_index_position bigint NOT NULL,
    read_index_size integer NOT NULL,
    spanning_aborts bytea NOT NULL,  -- aborted transactions that end in this segment and begin before it
    PRIMARY KEY (topic_id, partition, base_offset),
    FOREIGN KEY (topic_id, partition) REFERENCES odradek.partitions ON DELETE CASCADE
);
CREATE INDEX ON odradek.segments (object_key);

-- The WAL objects that hold the batches of a segment whose own object has only the read index.
CREATE TABLE odradek.linked_objects (
    topic_id bytea,
    partition integer,
    base_offset bigint,
    object_key text,
    PRIMARY KEY (topic_id, partition, base_offset, object_key),
    FOREIGN KEY (topic_id, partition, base_offset) REFERENCES odradek.segments ON DELETE CASCADE
);
CREATE INDEX ON odradek.linked_objects (object_key);

-- An object gets references in the transaction that registers it, and later only while a WAL row still refers to it.
CREATE TABLE odradek.objects (
    key text PRIMARY KEY,
    size bigint NOT NULL,
    registered_at timestamptz NOT NULL DEFAULT now(),
    unreferenced_at timestamptz
);
CREATE INDEX ON odradek.objects (unreferenced_at) WHERE unreferenced_at IS NOT NULL;

CREATE TYPE odradek.new_object AS (key text, number bigint, size bigint);
CREATE TYPE odradek.segment_links AS (segment_id bytea, object_keys text[]);
CREATE TYPE odradek.partition_value AS (topic_id bytea, partition integer, value bigint);
CREATE TYPE odradek.partition_checkpoint AS (
    topic_id bytea, partition integer, leader_epoch integer, checkpoint_offset bigint, state bytea
);

-- --- helpers ---

-- Fail unless the writer is live, and keep it from being fenced until the transaction ends.
CREATE FUNCTION odradek.lock_writer(writer bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    live boolean;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(writer);
    SELECT is_live INTO live FROM odradek.writers WHERE writer_id = writer;
    IF live IS NULL THEN
        RAISE EXCEPTION 'the registration of writer % has vanished', writer USING ERRCODE = 'OD002';
    ELSIF NOT live THEN
        RAISE EXCEPTION 'writer % is fenced', writer USING ERRCODE = 'OD001';
    END IF;
END $$;

-- Return whether a numbered operation is new. A repeated one, or a delayed copy of an earlier one, has no effect.
CREATE FUNCTION odradek.begin_operation(writer bigint, operation bigint, confirmed bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    previous bigint;
BEGIN
    PERFORM odradek.lock_writer(writer);
    SELECT last_operation INTO previous FROM odradek.writers WHERE writer_id = writer FOR UPDATE;
    IF previous < confirmed THEN
        RAISE EXCEPTION 'operation % of writer % has vanished', confirmed, writer USING ERRCODE = 'OD002';
    END IF;
    UPDATE odradek.writers SET last_operation = greatest(previous, operation) WHERE writer_id = writer;
    RETURN operation > previous;
END $$;

CREATE FUNCTION odradek.register_objects(writer bigint, new_objects odradek.new_object[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM unnest(new_objects) o, odradek.heartbeats h
               WHERE h.writer_id = writer AND o.number < h.object_floor) THEN
        RAISE EXCEPTION 'an object is below the floor of writer %', writer USING ERRCODE = 'OD003';
    END IF;
    INSERT INTO odradek.objects (key, size) SELECT o.key, o.size FROM unnest(new_objects) o;
END $$;

-- Add segments of partitions that the writer owns. Those of deleted topics and of deleted records are ignored.
CREATE FUNCTION odradek.add_segments(writer bigint, added odradek.segments[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM unnest(added) s JOIN odradek.partitions p USING (topic_id, partition)
               WHERE p.owner IS DISTINCT FROM writer) THEN
        RAISE EXCEPTION 'writer % does not own a partition', writer USING ERRCODE = 'OD003';
    END IF;
    INSERT INTO odradek.segments
    SELECT s.* FROM unnest(added) s JOIN odradek.partitions p USING (topic_id, partition)
    WHERE s.end_offset > p.log_start_offset FOR KEY SHARE OF p;
END $$;

CREATE FUNCTION odradek.announce_ownership_change() RETURNS void LANGUAGE sql AS $$
    UPDATE odradek.cluster SET ownership_offset = metadata_end_offset;
    SELECT pg_notify('odradek', '');
$$;

-- --- membership ---

-- Return the live writer that has the node id afterwards: the caller, unless there already was one.
CREATE FUNCTION odradek.register_writer(writer bigint, node integer, timeout_ms integer) RETURNS bigint
LANGUAGE plpgsql AS $$
BEGIN
    UPDATE odradek.cluster SET is_active = is_active WHERE is_active;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'the cluster is being imported or has been exported' USING ERRCODE = 'OD003';
    END IF;
    INSERT INTO odradek.writers (writer_id, node_id, session_timeout_ms) VALUES (writer, node, timeout_ms)
    ON CONFLICT DO NOTHING;
    IF FOUND THEN
        INSERT INTO odradek.heartbeats (writer_id) VALUES (writer);
    ELSIF EXISTS (SELECT FROM odradek.writers WHERE writer_id = writer AND NOT is_live) THEN
        RAISE EXCEPTION 'writer % is fenced', writer USING ERRCODE = 'OD001';
    END IF;
    RETURN (SELECT writer_id FROM odradek.writers WHERE node_id = node AND is_live);
END $$;

-- The live writers and the metadata end offset, from one snapshot.
CREATE VIEW odradek.members AS
SELECT w.writer_id, w.node_id, h.counter, w.session_timeout_ms, h.is_failing, h.passed_probe_count, c.metadata_end_offset
FROM odradek.heartbeats h JOIN odradek.writers w USING (writer_id), odradek.cluster c;

CREATE FUNCTION odradek.heartbeat(writer bigint, floor bigint, failing boolean, probes bigint)
RETURNS SETOF odradek.members LANGUAGE plpgsql AS $$
BEGIN
    PERFORM odradek.lock_writer(writer);
    UPDATE odradek.heartbeats
    SET counter = counter + 1, object_floor = greatest(object_floor, floor), is_failing = failing, passed_probe_count = probes
    WHERE writer_id = writer;
    RETURN QUERY SELECT * FROM odradek.members;
END $$;

-- Fence a writer for good, unless its heartbeat counter has changed. Return whether it is fenced afterwards.
CREATE FUNCTION odradek.fence_writer(writer bigint, expected_counter bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM odradek.heartbeats WHERE writer_id = writer AND counter <> expected_counter) THEN
        RETURN false;
    END IF;
    IF NOT pg_try_advisory_xact_lock(writer) THEN
        BEGIN
            PERFORM pg_terminate_backend(pid) FROM pg_locks
            WHERE locktype = 'advisory' AND mode = 'ShareLock' AND granted AND objsubid = 1
              AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
              AND (classid::bigint << 32 | objid::bigint) = writer;
        EXCEPTION WHEN insufficient_privilege THEN
            NULL;  -- the writer uses another role, so wait for its transactions to end
        END;
        PERFORM pg_advisory_xact_lock(writer);
    END IF;
    IF EXISTS (SELECT FROM odradek.heartbeats WHERE writer_id = writer AND counter <> expected_counter) THEN
        RETURN false;
    END IF;
    PERFORM odradek.announce_ownership_change();  -- first, like register_writer, which would otherwise deadlock with it
    UPDATE odradek.writers SET is_live = false WHERE writer_id = writer;
    DELETE FROM odradek.heartbeats WHERE writer_id = writer;
    RETURN true;
END $$;

-- --- metadata ---

-- Append a batch unless another one has taken its offset, and return whether it is in the log.
CREATE FUNCTION odradek.append_metadata(writer bigint, command bytea, base bigint, next bigint, data bytea)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    end_offset bigint;
BEGIN
    PERFORM odradek.lock_writer(writer);
    UPDATE odradek.cluster SET is_active = is_active RETURNING metadata_end_offset INTO end_offset;
    IF end_offset < base THEN
        RAISE EXCEPTION 'the metadata from offset % has vanished', end_offset USING ERRCODE = 'OD002';
    ELSIF end_offset > base THEN
        RETURN EXISTS (SELECT FROM odradek.metadata_log WHERE base_offset = base AND command_id = command);
    END IF;
    INSERT INTO odradek.metadata_log (base_offset, command_id, batch) VALUES (base, command, data);
    UPDATE odradek.cluster SET metadata_end_offset = next;
    PERFORM pg_notify('odradek', '');
    RETURN true;
END $$;

-- Store a snapshot, and delete older snapshots and the batches that it has covered for an hour. The last batch
-- stays, so that a reader that is far behind finds a gap instead of what looks like the end of the log.
CREATE FUNCTION odradek.save_metadata_snapshot(writer bigint, next bigint, data bytea) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM odradek.lock_writer(writer);
    INSERT INTO odradek.metadata_snapshots VALUES (next, data) ON CONFLICT DO NOTHING;
    DELETE FROM odradek.metadata_snapshots WHERE end_offset < next;
    DELETE FROM odradek.metadata_log WHERE base_offset < next AND appended_at < now() - interval '1 hour'
        AND base_offset < (SELECT max(base_offset) FROM odradek.metadata_log);
END $$;

-- --- write-ahead log ---

-- The settings force an index lookup. A plan that was cached while the WAL was empty would read all rows in each commit.
CREATE FUNCTION odradek.commit_wal(
    writer bigint, next bigint, entries bytea, data bytea, new_objects odradek.new_object[]
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off AS $$
DECLARE
    last_sequence bigint;
BEGIN
    PERFORM odradek.lock_writer(writer);
    SELECT greatest(trimmed_sequence, (
        SELECT sequence FROM odradek.wal WHERE writer_id = writer ORDER BY sequence DESC LIMIT 1
    )) INTO last_sequence FROM odradek.writers WHERE writer_id = writer;
    IF next > last_sequence + 1 THEN
        RAISE EXCEPTION 'commit % of writer % has vanished', last_sequence + 1, writer USING ERRCODE = 'OD002';
    ELSIF next > last_sequence THEN
        INSERT INTO odradek.wal VALUES (writer, next, entries, data, ARRAY(SELECT o.key FROM unnest(new_objects) o))
        ON CONFLICT DO NOTHING;
        IF FOUND THEN
            IF cardinality(new_objects) > 0 THEN
                PERFORM odradek.register_objects(writer, new_objects);
            END IF;
            RETURN;
        END IF;
    END IF;
    UPDATE odradek.wal SET sequence = sequence WHERE writer_id = writer AND sequence = next;
END $$;

-- Fail or wait whenever a commit would, but leave no row. The writer need not be registered.
CREATE FUNCTION odradek.probe_wal(writer bigint) RETURNS void LANGUAGE sql AS $$
    INSERT INTO odradek.wal VALUES (writer, 0, '', '', '{}');
    DELETE FROM odradek.wal WHERE writer_id = writer AND sequence = 0;
$$;

-- --- partitions ---

-- Take the partitions that have no live owner, and return all the requested ones that the writer owns afterwards.
-- Each value is a leader epoch in the metadata that ends at seen_offset.
CREATE FUNCTION odradek.acquire_partitions(
    writer bigint, operation bigint, confirmed bigint, seen_offset bigint, wanted odradek.partition_value[]
) RETURNS TABLE (owned_topic_id bytea, owned_partition integer) LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        IF seen_offset >= (SELECT ownership_offset FROM odradek.cluster FOR UPDATE) THEN
            INSERT INTO odradek.partitions AS p (topic_id, partition, owner, leader_epoch, source_writers, metadata_offset)
            SELECT w.topic_id, w.partition, writer, w.value, ARRAY[writer], seen_offset FROM unnest(wanted) w
            ON CONFLICT (topic_id, partition) DO UPDATE
            SET owner = writer, leader_epoch = excluded.leader_epoch, source_writers = p.source_writers || writer
            WHERE p.leader_epoch <= excluded.leader_epoch
              AND (p.owner IS NULL OR EXISTS (SELECT FROM odradek.writers WHERE writer_id = p.owner AND NOT is_live));
        END IF;
    END IF;
    RETURN QUERY SELECT p.topic_id, p.partition FROM unnest(wanted) w
    JOIN odradek.partitions p USING (topic_id, partition) WHERE p.owner = writer;
END $$;

-- Give up partitions. Each value is the end of the records that the writer has committed, or 0 if there are none.
CREATE FUNCTION odradek.release_partitions(
    writer bigint, operation bigint, confirmed bigint, released odradek.partition_value[]
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        PERFORM odradek.announce_ownership_change();
        IF EXISTS (SELECT FROM unnest(released) r JOIN odradek.partitions p USING (topic_id, partition)
                   WHERE p.owner = writer AND p.checkpoint_offset < r.value) THEN
            RAISE EXCEPTION 'a partition has records above its checkpoint' USING ERRCODE = 'OD003';
        END IF;
        UPDATE odradek.partitions p SET owner = NULL, source_writers = array_remove(p.source_writers, writer)
        FROM unnest(released) r WHERE (p.topic_id, p.partition, p.owner) = (r.topic_id, r.partition, writer);
    END IF;
END $$;

CREATE FUNCTION odradek.commit_checkpoint(
    writer bigint, operation bigint, confirmed bigint, new_objects odradek.new_object[], added odradek.segments[],
    links odradek.segment_links[], checkpoints odradek.partition_checkpoint[], trim_sequence bigint
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        IF EXISTS (SELECT FROM unnest(checkpoints) c JOIN odradek.partitions p USING (topic_id, partition)
                   WHERE p.owner IS DISTINCT FROM writer OR p.checkpoint_offset > c.checkpoint_offset) THEN
            RAISE EXCEPTION 'writer % has an outdated checkpoint', writer USING ERRCODE = 'OD003';
        END IF;
        UPDATE odradek.partitions p
        SET leader_epoch = greatest(p.leader_epoch, c.leader_epoch), checkpoint_offset = c.checkpoint_offset,
            state = c.state, source_writers = ARRAY[writer]
        FROM unnest(checkpoints) c WHERE (p.topic_id, p.partition) = (c.topic_id, c.partition);
        PERFORM odradek.register_objects(writer, new_objects);
        PERFORM odradek.add_segments(writer, added);
        INSERT INTO odradek.linked_objects
        SELECT s.topic_id, s.partition, s.base_offset, unnest(l.object_keys) FROM unnest(links) l
        JOIN unnest(added) a USING (segment_id) JOIN odradek.segments s USING (topic_id, partition, base_offset);
        DELETE FROM odradek.wal WHERE writer_id = writer AND sequence <= trim_sequence;
        UPDATE odradek.writers SET trimmed_sequence = greatest(trimmed_sequence, trim_sequence) WHERE writer_id = writer;
    END IF;
END $$;

-- Replace exactly these segments, after merging or compaction.
CREATE FUNCTION odradek.replace_segments(
    writer bigint, operation bigint, confirmed bigint, new_objects odradek.new_object[], removed odradek.segments[],
    added odradek.segments[]
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    deleted_count bigint;
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        DELETE FROM odradek.segments s USING unnest(removed) r, odradek.partitions p
        WHERE (s.topic_id, s.partition, s.base_offset, s.segment_id) = (r.topic_id, r.partition, r.base_offset, r.segment_id)
          AND (p.topic_id, p.partition, p.owner) = (s.topic_id, s.partition, writer);
        GET DIAGNOSTICS deleted_count = ROW_COUNT;
        IF deleted_count <> cardinality(removed) THEN
            RAISE EXCEPTION 'a replaced segment is no longer in the catalog' USING ERRCODE = 'OD003';
        END IF;
        PERFORM odradek.register_objects(writer, new_objects);
        PERFORM odradek.add_segments(writer, added);
    END IF;
END $$;

-- Raise log start offsets to the given values, and remove the segments below them.
CREATE FUNCTION odradek.advance_log_starts(
    writer bigint, operation bigint, confirmed bigint, starts odradek.partition_value[]
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        IF EXISTS (SELECT FROM unnest(starts) n JOIN odradek.partitions p USING (topic_id, partition)
                   WHERE p.owner IS DISTINCT FROM writer) THEN
            RAISE EXCEPTION 'writer % does not own a partition', writer USING ERRCODE = 'OD003';
        END IF;
        UPDATE odradek.partitions p SET log_start_offset = greatest(p.log_start_offset, n.value)
        FROM unnest(starts) n WHERE (p.topic_id, p.partition) = (n.topic_id, n.partition);
        DELETE FROM odradek.segments s USING unnest(starts) n
        WHERE (s.topic_id, s.partition) = (n.topic_id, n.partition) AND s.base_offset < n.value
          AND s.end_offset <= n.value;
    END IF;
END $$;

-- --- garbage collection ---

-- Delete the partitions of the topics that existed before seen_offset and are not among those that exist at it.
CREATE FUNCTION odradek.delete_removed_topics(
    writer bigint, operation bigint, confirmed bigint, seen_offset bigint, topic_ids bytea[]
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    removed bytea[];
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        removed := ARRAY(
            SELECT topic_id FROM odradek.partitions WHERE metadata_offset <= seen_offset EXCEPT SELECT unnest(topic_ids)
        );
        IF cardinality(removed) > 0 THEN
            PERFORM odradek.announce_ownership_change();
            DELETE FROM odradek.partitions WHERE topic_id = ANY (removed);
        END IF;
    END IF;
END $$;

-- Mark those of the next max_count objects that have no reference, and return the last key, or null at the end.
-- The first call of a scan also deletes the WALs that no partition needs.
CREATE FUNCTION odradek.mark_garbage(
    writer bigint, operation bigint, confirmed bigint, after_key text, max_count integer
) RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    last_key text;
BEGIN
    SELECT max(key) INTO last_key
    FROM (SELECT key FROM odradek.objects WHERE key > after_key ORDER BY key LIMIT max_count) page;
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        DELETE FROM odradek.wal WHERE after_key = '' AND writer_id = ANY (ARRAY(
            SELECT writer_id FROM odradek.writers WHERE NOT is_live
            EXCEPT SELECT unnest(source_writers) FROM odradek.partitions
        ));
        UPDATE odradek.objects SET unreferenced_at = now() WHERE key = ANY (ARRAY(
            SELECT key FROM odradek.objects WHERE key > after_key AND key <= last_key AND unreferenced_at IS NULL
            EXCEPT SELECT object_key FROM odradek.segments WHERE object_key > after_key AND object_key <= last_key
            EXCEPT SELECT object_key FROM odradek.linked_objects WHERE object_key > after_key AND object_key <= last_key
            EXCEPT SELECT unnest(object_keys) FROM odradek.wal WHERE object_keys <> '{}'
        )) AND unreferenced_at IS NULL;
    END IF;
    RETURN last_key;
END $$;

-- Return objects that have been marked for delay_ms. It writes, so that a synchronous standby has the marks.
CREATE FUNCTION odradek.list_garbage(
    writer bigint, operation bigint, confirmed bigint, delay_ms bigint, max_count integer
) RETURNS SETOF text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM odradek.begin_operation(writer, operation, confirmed);
    RETURN QUERY SELECT key FROM odradek.objects
    WHERE unreferenced_at <= now() - delay_ms * interval '1 millisecond' LIMIT max_count;
END $$;

CREATE FUNCTION odradek.forget_objects(writer bigint, operation bigint, confirmed bigint, keys text[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        DELETE FROM odradek.objects WHERE key = ANY (keys) AND unreferenced_at IS NOT NULL;
    END IF;
END $$;
