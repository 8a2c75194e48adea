-- Repairs of partitions while brokers run. See "Verification and repair" in docs/design/cluster.md.

-- Asks a partition's owner to upload what it has of the damaged records, and to reload the catalog. The owner deletes
-- the row when it has done so.
CREATE TABLE odradek.repair_requests (
    request_id bytea PRIMARY KEY,
    topic_id bytea NOT NULL,
    partition integer NOT NULL,
    damaged_segment_ids bytea[] NOT NULL,
    FOREIGN KEY (topic_id, partition) REFERENCES odradek.partitions ON DELETE CASCADE
);

-- No broker acquires a reserved partition. This only lets a repair succeed; its safety does not depend on the time.
ALTER TABLE odradek.partitions ADD reserved_until timestamptz;

CREATE FUNCTION odradek.skip_row() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RETURN NULL;
END $$;
CREATE TRIGGER skip_reserved BEFORE UPDATE OF owner ON odradek.partitions
FOR EACH ROW WHEN (OLD.reserved_until > now() AND NEW.owner IS NOT NULL) EXECUTE FUNCTION odradek.skip_row();

-- Replace damaged segments. Unless new_state is null, also replace the WALs of the fenced writers in `sources`, which
-- requires that the partition has no live owner and no other records above old_offset.
CREATE FUNCTION odradek.repair_partition(
    writer bigint, operation bigint, confirmed bigint, topic bytea, index integer, new_objects odradek.new_object[],
    removed_ids bytea[], added odradek.segments[], sources bigint[], old_offset bigint, new_start_offset bigint,
    new_offset bigint, new_state bytea
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    deleted_count bigint;
BEGIN
    IF odradek.begin_operation(writer, operation, confirmed) THEN
        PERFORM FROM odradek.partitions WHERE (topic_id, partition) = (topic, index) FOR NO KEY UPDATE;
        DELETE FROM odradek.segments WHERE (topic_id, partition) = (topic, index) AND segment_id = ANY (removed_ids);
        GET DIAGNOSTICS deleted_count = ROW_COUNT;
        IF deleted_count <> cardinality(removed_ids) THEN
            RAISE EXCEPTION 'a damaged segment is no longer in the catalog' USING ERRCODE = 'OD003';
        END IF;
        IF new_state IS NOT NULL THEN
            UPDATE odradek.partitions p
            SET log_start_offset = greatest(p.log_start_offset, new_start_offset), checkpoint_offset = new_offset,
                state = new_state, source_writers = '{}', reserved_until = NULL
            WHERE (topic_id, partition, checkpoint_offset) = (topic, index, old_offset) AND source_writers <@ sources
              AND NOT EXISTS (SELECT FROM odradek.writers WHERE writer_id = p.owner AND is_live);
            IF NOT FOUND THEN
                RAISE EXCEPTION 'a broker is using the partition' USING ERRCODE = 'OD003';
            END IF;
        END IF;
        PERFORM odradek.register_objects(writer, new_objects);
        INSERT INTO odradek.segments SELECT * FROM unnest(added);
        DELETE FROM odradek.segments s USING odradek.partitions p
        WHERE (p.topic_id, p.partition, s.topic_id, s.partition) = (topic, index, topic, index)
          AND s.end_offset <= p.log_start_offset;
        INSERT INTO odradek.repair_requests VALUES (int8send(writer) || int8send(-operation), topic, index, '{}');
        PERFORM pg_notify('odradek', '');
    END IF;
END $$;
