"""Tests every route of the coordinator's console with every role, in its own project and against another."""

import re
from pathlib import Path

import pytest
from consortium import Client, Consortium

ROLES = ["metrics", "viewer", "analyst", "lead"]
ANALYSIS = (
    "data.name = '{data}'\nanalysis = {{ kind = 'glm', family = 'linear', outcome = 'age', columns = ['crp'] }}\n"
)
#: Words that only the project `onco` may see.
FOREIGN = ["onco", "tumours", "remote", "confidential"]

#: The least role that may use each route, and its status then. RUN is a finished run, and ACTIVE a waiting one of
#: another person.
PAGES = {
    "metrics": ("metrics", 200),
    "health.json": ("metrics", 200),
    **dict.fromkeys(
        ["", "runs.json", "compare", "compare.json", "catalogue", "workers", "workers.json"], ("viewer", 200)
    ),
    **dict.fromkeys(["runs/RUN", "runs/RUN.json", "runs/RUN/log", "runs/RUN/log.json"], ("viewer", 200)),
    **dict.fromkeys(["compare?run=RUN", "compare.json?run=RUN"], ("viewer", 200)),
    **{f"runs/RUN/download?file={file}": ("viewer", 200) for file in ["table", "plot", "fit", "results", "report"]},
    "runs/RUN/site?name=x": ("viewer", 404),
    "runs/RUN/submitted": ("viewer", 303),
    **dict.fromkeys(["new-run", "run-file", "run-file?copy=RUN"], ("analyst", 200)),
    "new-analysis?project=PROJECT&dataset=DATA&kind=linear": ("analyst", 200),
    "runs/ACTIVE/cancel": ("lead", 200),
}
FORMS = {
    "runs/ACTIVE/control": ("lead", 303, {"command": "pause"}),
    "run-file": ("analyst", 200, {"text": "name = 'a'\nproject = 'PROJECT'\n" + ANALYSIS.format(data="DATA")}),
    "new-analysis": ("analyst", 200, {"project": "PROJECT", "dataset": "DATA", "kind": "linear", "action": "edit"}),
}
Names = dict[str, str]


@pytest.fixture(scope="module")
def projects(consortium: Consortium) -> dict[str, Names]:
    """What replaces the placeholders for each project."""
    projects = {}
    for project, data, site in [("cardio", "heart", "east"), ("onco", "tumours", "remote")]:
        file = f"name = 'study'\nproject = '{project}'\n" + ANALYSIS.format(data=data)
        file = f"description = '{'confidential' if project == 'onco' else 'own'}'\n{file}cohort.workers = ['{site}']\n"
        run, active = consortium.submit(file), consortium.submit(file.replace(f"['{site}']", "['absent*']"))
        consortium.wait_for_state(run, "finished")
        projects[project] = {"RUN": run, "ACTIVE": active, "PROJECT": project, "DATA": data}
    return projects


def fill(text: str, names: Names) -> str:
    return re.sub("|".join(names), lambda found: names[found[0]], text)


def test_the_tables_cover_every_route() -> None:
    source = (Path(__file__).parents[2] / "coordinator/src/web/mod.rs").read_text()
    tested = {re.sub("RUN|ACTIVE", "{run}", path.split("?")[0]) for path in [*PAGES, *FORMS]}
    assert set(re.findall(r'\.route\("/([^"]*)"', source)) - tested == {
        "sign-in",
        "sign-in-with-provider",
        "signed-in",
        "sign-out",
    }


@pytest.mark.parametrize("role", ROLES)
def test_a_role_has_its_rights_and_none_in_another_project(
    consortium: Consortium, projects: dict[str, Names], role: str
) -> None:
    client = consortium.client(consortium.enrol(f"a-{role}", "cardio", role))
    own, other = projects["cardio"], projects["onco"]
    routes = [(path, *rule, None) for path, rule in PAGES.items()] + [(path, *rule) for path, rule in FORMS.items()]
    for path, least, status, fields in routes:
        reply = client.send(fill(path, own), fields and {key: fill(text, own) for key, text in fields.items()})
        assert reply.status == (status if ROLES.index(role) >= ROLES.index(least) else 403), (path, reply.text)
        assert not [word for word in [*FOREIGN, other["RUN"], other["ACTIVE"]] if word in reply.text], path
        if fill(f"{path}{fields}", own) == f"{path}{fields}":
            continue
        for action in [{}, {"action": "submit"}] if fields else [{}]:
            sent = fields and {**{key: fill(text, other) for key, text in fields.items()}, **action}
            reply = client.send(fill(path, other), sent)
            assert reply.status in (403, 404) and "confidential" not in reply.text, (path, reply.text)
    for query in ["project=onco", "q=confidential", "dataset=tumours"]:
        assert other["RUN"] not in client.send(f"?{query}").text + client.send(f"runs.json?{query}").text
    start = {"text": fill(FORMS["run-file"][2]["text"], own), "from": other["RUN"], "action": "submit"}
    assert client.send("run-file", start).status in (403, 404)
    assert consortium.show(other["ACTIVE"])["state"] == "waiting"


def test_an_observer_reads_every_project_and_changes_nothing(
    consortium: Consortium, projects: dict[str, Names]
) -> None:
    client, names = consortium.client(consortium.enrol("auditor", None, "observer")), projects["onco"]
    everything = client.send("").text + client.send("catalogue").text
    assert [word for word in FOREIGN if word in everything] == FOREIGN
    assert names["RUN"] in client.send("metrics").text
    for path, (_, _, fields) in FORMS.items():
        assert client.send(fill(path, names), {key: fill(text, names) for key, text in fields.items()}).status == 403


def test_an_anonymous_visitor_gets_only_health_and_metrics(consortium: Consortium, projects: dict[str, Names]) -> None:
    client, names = Client(consortium.direct_url), projects["cardio"]
    for path, (least, _) in PAGES.items():
        reply = client.send(fill(path, names))
        assert reply.status == (200 if least == "metrics" else 403), path
        assert least != "metrics" or "study" not in reply.text
    for path, (_, _, fields) in FORMS.items():
        assert client.send(fill(path, names), fields).status == 403


def test_forms_need_the_token_the_origin_and_the_host(consortium: Consortium, projects: dict[str, Names]) -> None:
    client, names = consortium.client(), projects["onco"]
    for path, (_, _, fields) in {**FORMS, "sign-out": ("", 0, {})}.items():
        path, fields = fill(path, names), {key: fill(text, names) for key, text in fields.items()}
        assert client.send(path, {**fields, "csrf": "0" * 64}).status == 403
        for origin in ["null", "", "http://127.0.0.1:1", "http://other.example.test"]:
            assert client.send(path, fields, Origin=origin).status == 403
        assert client.send(path, fields, Host="other.example.test", Origin="http://other.example.test").status == 421
    assert client.send(f"runs/{names['ACTIVE']}/control", {"command": "pause", "more": "x" * 2000}).status == 413
    assert consortium.show(names["ACTIVE"])["state"] == "waiting"


def test_removal_and_revocation_take_effect_in_an_open_session(
    consortium: Consortium, projects: dict[str, Names]
) -> None:
    identity = consortium.enrol("leaver", "cardio", "analyst")
    consortium.command("project", "add-member", "onco", "leaver", "--role=viewer")
    client, unused_link = consortium.client(identity), consortium.link(identity)
    paths = [f"runs/{names['RUN']}" for names in projects.values()]
    assert [client.send(path).status for path in paths] == [200, 200]
    consortium.command("project", "remove-member", "cardio", "leaver")
    assert [client.send(path).status for path in paths] == [404, 200]
    consortium.command("identity", "revoke", "member", "leaver")
    assert [client.send(path).status for path in paths] == [403, 403]
    assert client.send("sign-in", {"token": unused_link.split("=")[1]}).status == 403
