-- Reveals a database that was loaded from a dump. See "Snapshots and restore" in docs/design/cluster.md.

-- Its one row stores its own system columns. Standbys, VACUUM FULL and pg_upgrade keep them, but pg_restore does not.
-- It has no key, so that tools such as pg_repack do not copy the row.
CREATE TABLE odradek.origin (
    table_oid oid,
    transaction_id xid
);
ALTER TABLE odradek.origin REPLICA IDENTITY FULL;  -- a publication of all tables would otherwise reject changes

CREATE FUNCTION odradek.record_origin() RETURNS void LANGUAGE sql AS $$
    DELETE FROM odradek.origin;
    INSERT INTO odradek.origin DEFAULT VALUES;
    UPDATE odradek.origin SET table_oid = tableoid, transaction_id = xmin;
$$;
SELECT odradek.record_origin();
