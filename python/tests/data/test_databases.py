"""Data sets that are queries on SQLite and on a real PostgreSQL server."""

import json
import os
import re
import shutil
import socket
import sqlite3
from contextlib import closing

import pytest

from harness import postgresql
from harness.paths import ROOT
from harness.processes import wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, Peers, starling

ROWS = [(20 + i * 7 % 61, i % 13 / 7 if i % 9 else None, ["süd", 'n"o\trd'][i % 2], int(i % 3 == 0)) for i in range(90)]
QUERY = "SELECT age, crp, ward, ill FROM secret_stays"
SQLITE = {"kind": "sql", "path": "clinic.db", "query": QUERY}
TRAINING = {"name": "fit", "rounds": 2, "data": {"name": "d"}, "model": {"kind": "mlp", "hidden": [2]}}
SUMMARY = {"name": "summary", "data": {"name": "d"}, "analysis": {"kind": "describe", "quantiles": [], "bins": 0}}


def require(is_present, what):
    if not is_present:
        (pytest.fail if os.getenv("STARLING_PROGRAM_NEEDED") == "1" else pytest.skip)(f"needs {what}")


def insert(processes):
    with closing(sqlite3.connect(processes.folder / "clinic.db")) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS secret_stays (age, crp, ward, ill)")
        database.executemany("INSERT INTO secret_stays VALUES (?, ?, ?, ?)", ROWS)


def inspect(processes, *keys):
    """Returns the output of `starling data`, or its error."""
    config = write_toml(processes.folder / "inspected.toml", {"data": {"d": merged(*keys)}})
    ended = starling(processes, "data", "d", "--config", config, "--json", "--digest")
    return ended.stderr if ended.returncode else json.loads(ended.stdout)


def as_file(processes, header, rows):
    file = processes.folder / "reference.jsonl"
    file.write_text("".join(json.dumps(dict(zip(header.split(), row, strict=True))) + "\n" for row in rows))
    return {"kind": "table", "path": file}


@pytest.fixture
def processes(processes):
    insert(processes)
    require("--features connectors" not in inspect(processes, SQLITE), "a build with `--features connectors`")
    return processes


@pytest.fixture(scope="module")
def server():
    require(programs := postgresql.find_programs(), "the PostgreSQL server programs")
    with postgresql.running(programs) as server:
        values = ", ".join(f"({age}, {crp}, '{ward}', {ill})" for age, crp, ward, ill in ROWS).replace("None", "NULL")
        server.sql(f"CREATE TABLE secret_stays (age, crp, ward, ill) AS VALUES {values}; CREATE SEQUENCE counter")
        yield server


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request):
    return SQLITE if request.param == "sqlite" else {**request.getfixturevalue("server").keys(), "query": QUERY}


def test_a_query_reads_like_the_same_file(processes, database):
    file = as_file(processes, "age crp ward ill", ROWS)
    for keys in {}, {"label": "ward", "leave_out": ["crp"], "gaps": ["27"]}, {"key": "ward"}, {"person": "age"}:
        assert inspect(processes, database, keys)["digest"] == inspect(processes, file, keys)["digest"]
    split = inspect(processes, database, {"test_query": f"{QUERY} LIMIT 20; -- a comment"})
    assert (split["training"], split["held_out"]) == (90, 20)


def test_the_command_line_takes_a_query(processes):
    assert "set `query`" in starling(processes, "data", "clinic.db").stderr
    assert "90 rows" in processes.run("starling", "data", "clinic.db", "--read", f"query={QUERY}")


def test_a_query_cannot_write(processes, database):
    for query in "DELETE FROM secret_stays RETURNING *", "COMMIT; DELETE FROM secret_stays", "VACUUM INTO 'copy.db'":
        assert "query" in inspect(processes, database, {"query": query})
    if "url" in database:
        assert "changes nothing" in inspect(processes, database, {"query": "SELECT nextval('counter'), 1 AS b"})
    assert inspect(processes, database)["training"] == 81 and not (processes.folder / "copy.db").exists()


def test_mistakes_in_a_query_are_named(processes, database):
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT i, i AS j FROM n WHERE i = 0"
    for keys, cause in [
        ({"query": 'SELECT "agee", ill FROM secret_stays'}, "agee"),
        ({"query": "SELECT age, age FROM secret_stays"}, "repeats a name"),
        ({"query": "SELECT age FROM secret_stays"}, "two columns"),
        ({"query": f"{QUERY} WHERE age < 0"}, "no row"),
        ({"query": endless, "query_seconds": 1}, "query_seconds"),
        ({"query": None, "qeury": QUERY}, "did you mean `query`"),
        ({"sheet": "a"}, "does not apply"),
    ]:
        assert cause in inspect(processes, database, keys)


def test_sql_reaches_neither_column_names_nor_syntax_errors(processes):
    assert "name it with AS" in inspect(processes, SQLITE, {"query": "SELECT age + 1, ill FROM secret_stays"})
    (processes.folder / "broken.toml").write_text(f'[data.d]\nkind = "sql"\nquery = "{QUERY}\n')
    error = starling(processes, "data", "d", "--config", "broken.toml").stderr
    assert "line 3" in error and "secret_stays" not in error


def test_postgresql_types_keep_their_values_across_batches(processes, server):
    server.sql("CREATE TYPE side AS ENUM ('left', 'right'); CREATE DOMAIN dose AS numeric(8, 2)")
    query = """SELECT (i % 9)::int2 AS a, i % 7 * 10000000000 AS b, i % 11 / 7::float8 AS c, (i % 5 / 4.0)::dose AS d,
        date '2024-03-01' + i % 9 AS e, timestamptz '2024-03-01 23:30-05' + i % 4 * interval '24 hours' AS f,
        (enum_range(NULL::side))[i % 2 + 1] AS g, chr(97 + i % 3)::char(4) AS h, i % 4 = 0 AS ill
        FROM generate_series(0, 11999) i"""

    def row(i):
        numbers = i % 9, i % 7 * 10**10, i % 11 / 7, i % 5 / 4
        dates = f"2024-03-0{1 + i % 9}", f"2024-03-0{2 + i % 4}"
        return *numbers, *dates, ["left", "right"][i % 2], "abc"[i % 3], i % 4 == 0

    file, keys = (
        as_file(processes, "a b c d e f g h ill", map(row, range(12000))),
        {"types": {"e": "date", "f": "date"}},
    )
    assert (
        inspect(processes, server.keys(), keys, {"query": query})["digest"] == inspect(processes, file, keys)["digest"]
    )
    assert "`b` has the type interval" in inspect(
        processes, server.keys(), {"query": "SELECT 1, interval '1 day' AS b"}
    )


def test_postgresql_verifies_the_server_and_hides_the_password(processes, server):
    base = {**server.keys(), "query": QUERY}
    url = base["url"]
    processes.environment |= {"RIGHT": postgresql.PASSWORD, "WRONG": "wrong horse"}
    server.create_certificate("other")
    for keys in [
        {"password_file": None, "password_env": "RIGHT", "url": f"{url}?sslmode=verify-full"},
        {"url": f"{url}?sslmode=disable", "ca_file": None},
        {"url": f"postgresql://postgres@/postgres?host={server.folder}&port={server.port}", "ca_file": None},
    ]:
        assert inspect(processes, base, keys)["training"] == 81
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for keys, cause in [
            ({"ca_file": server.folder / "other.crt"}, "certificate"),
            ({"ca_file": None, "url": f"{url}?sslmode=prefer"}, "certificate"),
            ({"url": url.replace("127.0.0.1", "localhost") + "?hostaddr=127.0.0.1"}, "not valid for name"),
            ({"password_file": None, "password_env": "WRONG"}, "refused the login"),
            ({"password_file": None, "password_env": "horse"}, "is not set"),
            ({"password_file": None}, "set `password_file`"),
            ({"url": url.replace("@", ":horse@")}, "must not contain a password"),
            ({"url": url.replace(server.port, str(silent.getsockname()[1])), "query_seconds": 1}, "did not answer"),
        ]:
            error = inspect(processes, base, keys)
            assert cause in error and "horse" not in error


def test_the_omop_example_gives_one_row_per_patient(processes, server):
    tables = {
        "person (person_id, year_of_birth, gender_concept_id)": "i, 1940 + i % 30, 8507 + i % 2 * 25",
        "concept_ancestor (ancestor_concept_id, descendant_concept_id)": "201826, 7",
        "condition_occurrence (person_id, condition_concept_id, condition_start_date)": "i, 7 + i / 80, day + k",
        "measurement (measurement_id, person_id, measurement_concept_id, unit_concept_id, measurement_date, "
        "value_as_number)": "3 * i + k, i, 3004410, 8554, day + k - 1, 5 + k + i % 8 / 4.0",
        "observation_period (person_id, observation_period_start_date, observation_period_end_date)": (
            "i, day - 500 * k - 9, day - 500 * k + 300"
        ),
        "death (person_id, death_date)": "i / 2 * 2, day + i / 2 * 10",
    }
    grid = "generate_series(0, 99) i, generate_series(0, 2) k, (SELECT date '2020-02-01' AS day) d"
    created = (f"CREATE TABLE cdm.{table} AS SELECT DISTINCT {values} FROM {grid}" for table, values in tables.items())
    server.sql("; ".join(["CREATE SCHEMA cdm", *created]))
    query = (ROOT / "docs/reference/databases.md").read_text().split('"""')[1]

    def row(i):
        died = i % 2 == 0 and i <= 60
        return i, 80 - i % 30, ["male", "female"][i % 2], 6 + i % 8 / 4, 5 * i if died else 300, died

    file = as_file(processes, "person_id age sex hba1c days died", map(row, range(80)))
    keys = {"person": "person_id", "label": "died"}
    assert (
        inspect(processes, server.keys(), keys, {"query": query})["digest"] == inspect(processes, file, keys)["digest"]
    )


def test_a_federation_mixes_databases_and_files_and_leaks_no_sql(processes, server):
    processes.environment["STARLING_LOG"] = "info,worker=trace,tokio_postgres=trace,postgres=trace"
    common = {
        "secure": {"secret": processes.new_secret()},
        "policy.analyses": ["describe"],
    }
    file = as_file(processes, "age crp ward ill", ROWS)
    sources = {"a": SQLITE, "b": {**server.keys(), "query": QUERY}, "c": file}
    broken = {**server.keys(), "query": f"{QUERY}_absent"}
    sites = {name: {**common, "data": {"d": source, "broken": broken}} for name, source in sources.items()}
    coordinator = Coordinator(processes, sites)
    outcome = coordinator.run({**SUMMARY, "secure": {}})
    assert outcome.error is None, outcome
    age = next(row for row in json.loads(outcome.models[0].read_text())["tables"]["summary"] if row["column"] == "age")
    assert (age["count"], age["mean"]) == (270, pytest.approx(sum(row[0] for row in ROWS) / 90))
    assert coordinator.run(merged(SUMMARY, {"secure": {}, "data.name": "broken"})).error
    assert "SQLSTATE 42P01" in "".join(map(processes.log, sites))
    wait_until(lambda: not list(processes.folder.glob("state-*/snapshots/runs/*")), "the snapshots to be deleted")
    processes.kill("coordinator")
    for path in processes.folder.rglob("*"):
        if (
            path.is_file()
            and not path.is_symlink()
            and not (path.parent == processes.folder and path.suffix in (".toml", ".db"))
        ):
            content = path.read_bytes()
            assert not any(text.encode() in content for text in ("secret_stays", "horse", postgresql.USER)), path


def test_a_run_keeps_its_snapshot_and_a_new_run_sees_new_rows(processes):
    coordinator = Coordinator(processes, {"a": {"data": {"d": SQLITE}}})
    run = merged(
        TRAINING, {"cohort.min_updates": 1, "local": {"epochs": 1, "batch": 1}, "data.held_out": "every-tenth"}
    )
    processes.run("starling", "run", "submit", write_toml(processes.folder / "run.toml", {**run, "rounds": 100000}))

    def steps(run="fit-1"):
        """With batches of one row, each round has as many steps as training rows."""
        return re.findall(rf"trained run={run}.* steps=(\d+)", processes.log("a"))

    wait_until(steps, "a round")
    insert(processes)
    processes.restart("a")
    assert coordinator.run({**run, "name": "later"}).error is None
    rounds = len(steps())
    wait_until(lambda: len(steps()) > rounds + 1, "more rounds")
    assert (set(steps()), set(steps("later"))) == ({"81"}, {"162"})
    snapshot = processes.folder / "state-a/snapshots/runs/fit-1"
    assert (snapshot / "query").stat().st_mode & 0o077 == 0
    shutil.move(snapshot, processes.folder / "lost")
    wait_until(lambda: "cannot reproduce the database snapshot" in processes.log("a"), "the refusal")
    assert set(steps()) == {"81"}


def test_peers_train_privately_on_a_query(processes):
    age = {"name": "age", "kind": "number", "mean": 50.0, "std": 20.0}
    schema = {
        "version": 1,
        "kind": "table",
        "label": {"name": "ill", "kind": "category", "values": ["0", "1"]},
        "columns": [age],
    }
    run = {"mode": "decentralised", "topology": {"kind": "full", "nodes": 2}, "algorithm.kind": "dfedavg"}
    private = {"data.schema": schema, "privacy": privacy("local_gaussian")}
    site = {"data": {"d": SQLITE}, "budgets": {"d": {"epsilon": 100.0, "delta": 1e-5}}}
    outcome = Peers(processes, {"a": site, "b": site}).run(merged(TRAINING, run, private))
    assert outcome.error is None, outcome
    assert "took a snapshot" in processes.log("a")
