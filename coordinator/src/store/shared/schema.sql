-- One row. `commits` numbers the transactions, so that a repeated one is applied once and a rollback is noticed.
CREATE TABLE lease (
  id text PRIMARY KEY, format bigint NOT NULL, epoch bigint NOT NULL, commits bigint NOT NULL, expires timestamptz NOT NULL,
  -- Digests of the last leader's certificate authority and privacy budgets.
  settings text[]
);
INSERT INTO lease VALUES (gen_random_uuid(), 1, 0, 0, '-infinity');

-- `number` is an unsigned 64-bit integer in big-endian order.
CREATE TABLE records (
  kind text COLLATE "C", name bytea, number bytea, value bytea NOT NULL, PRIMARY KEY (kind, name, number)
);

CREATE FUNCTION refuse_change() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  RAISE EXCEPTION 'the table % is insert-only', OLD.kind;
END $$;
CREATE TRIGGER insert_only BEFORE UPDATE OR DELETE ON records
  FOR EACH ROW WHEN (OLD.kind IN ('ledger', 'audit')) EXECUTE FUNCTION refuse_change();

-- Applies a whole transaction in one statement, so a suspended leader never holds a lock. Returns false if the caller
-- is not the leader, or if the database has lost commits.
CREATE FUNCTION commit_records(
  leader bigint, previous bigint, following bigint,
  deleted_kinds text[], deleted_names bytea[], firsts bytea[], lasts bytea[],
  kinds text[], names bytea[], numbers bytea[], contents bytea[]
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  stored bigint;
BEGIN
  SELECT commits INTO stored FROM lease WHERE epoch = leader FOR UPDATE;
  IF NOT FOUND OR stored NOT IN (previous, following) THEN
    RETURN false;
  END IF;
  -- A repeated call writes too, and so waits until the first one is replicated.
  UPDATE lease SET commits = following;
  IF stored = previous THEN
    FOR i IN 1..cardinality(deleted_kinds) LOOP
      DELETE FROM records WHERE kind = deleted_kinds[i] AND name = deleted_names[i] AND number BETWEEN firsts[i] AND lasts[i];
    END LOOP;
    INSERT INTO records SELECT * FROM unnest(kinds, names, numbers, contents)
      ON CONFLICT (kind, name, number) DO UPDATE SET value = excluded.value;
  END IF;
  RETURN true;
END $$;
