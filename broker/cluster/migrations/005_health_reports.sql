-- What each broker reports about itself, as JSON. Heartbeats return the sum of the digests, which shows any change.
-- A digest depends on the previous one, because a broker may have read a report that is reverted before its next heartbeat.

CREATE TABLE odradek.health_reports (
    writer_id bigint PRIMARY KEY,
    digest integer NOT NULL,
    report text NOT NULL
);

CREATE FUNCTION odradek.publish_health(writer bigint, content text) RETURNS void LANGUAGE sql AS $$
    INSERT INTO odradek.health_reports AS r VALUES (writer, hashtext(writer || content), content)
    ON CONFLICT (writer_id) DO UPDATE SET digest = hashtext(r.digest || content), report = excluded.report;
    DELETE FROM odradek.health_reports WHERE writer_id IN (
        SELECT writer_id FROM odradek.health_reports
        WHERE writer_id NOT IN (SELECT writer_id FROM odradek.heartbeats) FOR UPDATE SKIP LOCKED
    );
    SELECT pg_notify('odradek', '');
$$;
