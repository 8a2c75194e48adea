-- What each broker reports about itself, as JSON. Heartbeats return the sum of the digests, which shows any change.

CREATE TABLE odradek.health_reports (
    writer_id bigint PRIMARY KEY,
    digest integer NOT NULL,
    report text NOT NULL
);

CREATE FUNCTION odradek.publish_health(writer bigint, content text) RETURNS void LANGUAGE sql AS $$
    INSERT INTO odradek.health_reports VALUES (writer, hashtext(writer || content), content)
    ON CONFLICT (writer_id) DO UPDATE SET digest = excluded.digest, report = excluded.report;
    DELETE FROM odradek.health_reports WHERE writer_id IN (
        SELECT writer_id FROM odradek.health_reports
        WHERE writer_id NOT IN (SELECT writer_id FROM odradek.heartbeats) FOR UPDATE SKIP LOCKED
    );
    SELECT pg_notify('odradek', '');
$$;
