-- The mirrors of several shards may start together. These statements form one transaction.
SELECT pg_advisory_xact_lock(hashtext('understudy'));

CREATE SCHEMA IF NOT EXISTS understudy;

-- The state that the rows of each group have.
CREATE TABLE IF NOT EXISTS understudy.positions (
    service  text NOT NULL,
    shard    text NOT NULL,
    timeline text NOT NULL,
    entry    bigint NOT NULL,
    time     timestamptz NOT NULL,
    PRIMARY KEY (service, shard)
);

CREATE TABLE IF NOT EXISTS understudy.rows (
    service text NOT NULL,
    shard   text NOT NULL,
    tbl     text NOT NULL,
    key     text COLLATE "C" NOT NULL,
    names   text[] NOT NULL, -- the segments of key, without escapes
    value   jsonb,
    raw     bytea,           -- the encoded row, if value could not hold all of it
    PRIMARY KEY (service, tbl, key, shard)
);

CREATE TABLE IF NOT EXISTS understudy.changes (
    id        bigserial PRIMARY KEY, -- orders the changes of one group
    service   text NOT NULL,
    shard     text NOT NULL,
    timeline  text NOT NULL,
    entry     bigint NOT NULL,
    call      bigint NOT NULL,
    time      timestamptz NOT NULL,
    method    text NOT NULL,
    principal text NOT NULL,
    tbl       text NOT NULL,
    key       text COLLATE "C" NOT NULL,
    names     text[] NOT NULL,
    deleted   boolean NOT NULL,
    old_value jsonb,
    old_raw   bytea,
    value     jsonb,
    raw       bytea
);
CREATE INDEX IF NOT EXISTS changes_by_key ON understudy.changes (key, tbl);
CREATE INDEX IF NOT EXISTS changes_by_time ON understudy.changes USING brin (time);

-- The old position is null for the filling of an empty sink.
CREATE TABLE IF NOT EXISTS understudy.resets (
    service      text NOT NULL,
    shard        text NOT NULL,
    timeline     text NOT NULL,
    entry        bigint NOT NULL,
    time         timestamptz NOT NULL,
    old_timeline text,
    old_entry    bigint,
    reason       text NOT NULL
);
