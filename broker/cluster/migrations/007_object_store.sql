-- The object store of a cluster that has no odradek.object.store.url. See docs/design/adr/0048-database-store.md.

-- One row per upload. Its key is null until its last part is written.
CREATE TABLE odradek.stored_objects (
    upload_id bytea PRIMARY KEY,
    key text COLLATE "C" UNIQUE,
    size bigint NOT NULL,
    modified_at timestamptz NOT NULL DEFAULT now()
) WITH (autovacuum_vacuum_scale_factor = 0.02);

-- By default, autovacuum would wait until a fifth of the data is deleted, and would then free at most 40 MB/s.
CREATE TABLE odradek.object_parts (
    upload_id bytea REFERENCES odradek.stored_objects ON DELETE CASCADE,
    start_position bigint,
    data bytea NOT NULL CHECK (octet_length(data) <= 1048576),
    PRIMARY KEY (upload_id, start_position)
) WITH (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_limit = 2000,
        toast.autovacuum_vacuum_scale_factor = 0.02, toast.autovacuum_vacuum_cost_limit = 2000);
ALTER TABLE odradek.object_parts ALTER data SET STORAGE EXTERNAL;  -- uncompressed, so that a read can fetch a range

-- Append a part to an upload. With a key, also complete the upload, or discard it if the key exists and must be kept.
CREATE FUNCTION odradek.write_object_part(upload bytea, start bigint, content bytea, object_key text, replaces boolean)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF start = 0 THEN
        INSERT INTO odradek.stored_objects (upload_id, size) VALUES (upload, octet_length(content));
    ELSE
        UPDATE odradek.stored_objects SET size = size + octet_length(content), modified_at = now()
        WHERE upload_id = upload AND size = start;
        IF NOT FOUND THEN
            RAISE EXCEPTION 'the earlier parts of the upload have vanished' USING ERRCODE = 'OD003';
        END IF;
    END IF;
    INSERT INTO odradek.object_parts VALUES (upload, start, content);
    IF object_key IS NOT NULL THEN
        PERFORM pg_advisory_xact_lock(hashtext('odradek objects'), hashtext(object_key));
        DELETE FROM odradek.stored_objects WHERE key = object_key AND replaces;
        IF EXISTS (SELECT FROM odradek.stored_objects WHERE key = object_key) THEN
            DELETE FROM odradek.stored_objects WHERE upload_id = upload;
        ELSE
            UPDATE odradek.stored_objects SET key = object_key WHERE upload_id = upload;
        END IF;
    END IF;
END $$;

ALTER TABLE odradek.cluster ADD is_store_in_database boolean NOT NULL DEFAULT false;  -- set with is_store_claimed
