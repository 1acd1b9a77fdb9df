"""Tests signing in and out: through the provider, with one-time links, and with TLS."""

import ssl
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from consortium import Client, Consortium, running
from harness.oidc_provider import CLIENT_SECRET
from pages import inspect, open_link, sign_in_at_provider
from playwright.sync_api import Page, expect


def test_signing_out_ends_the_session(consortium: Consortium, page: Page) -> None:
    response = page.goto(consortium.url)
    assert response is not None and response.status == 403
    inspect(page, "sign-in")
    sign_in_at_provider(page, f"{consortium.url}workers?page=1", "ada")
    expect(page).to_have_url(f"{consortium.url}workers?page=1")
    [cookie] = page.context.cookies(consortium.url)
    assert (cookie["path"], cookie["httpOnly"], cookie["sameSite"]) == ("/default", True, "Lax")
    copy = Client(consortium.direct_url)
    copy.cookie = f"{cookie['name']}={cookie['value']}"
    assert copy.send("runs.json").status == 200
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("h1")).to_have_text("Sign in")
    assert copy.send("runs.json").status == 403


def test_a_person_without_a_project_or_an_account_is_refused(consortium: Consortium, page: Page) -> None:
    for account, reason in [("unknown", "access_denied"), ("eve", "project")]:
        sign_in_at_provider(page, consortium.url, account)
        expect(page.locator("main")).to_contain_text(reason)
        assert page.context.cookies(consortium.url) == []
    inspect(page, "sign-in-refused")


def test_the_providers_answer_must_match_the_sign_in_that_the_browser_started(
    consortium: Consortium, page: Page
) -> None:
    client = Client(consortium.direct_url)
    assert "another browser" in client.send("signed-in?code=a&state=b").text
    # The secrets in the cookie are the state, the nonce and the PKCE verifier.
    for index, reason in enumerate(["did not start it", "another sign-in", "invalid_grant"]):
        page.context.clear_cookies()
        with page.expect_request(lambda request: "/auth?" in request.url) as sent:
            page.goto(f"{consortium.url}sign-in-with-provider")
        assert parse_qs(urlsplit(sent.value.url).query)["code_challenge_method"] == ["S256"]
        [cookie] = page.context.cookies(consortium.url)
        secrets = cookie["value"].split(".")
        secrets[index] = "a" + secrets[index]
        page.context.add_cookies([{**cookie, "value": ".".join(secrets)}])
        page.get_by_label("Account").fill("ada")
        page.get_by_role("button", name="Continue").click()
        expect(page.locator("main")).to_contain_text(reason)


def test_a_provider_with_tls_and_a_secret_can_rotate_its_key(tmp_path: Path, page: Page) -> None:
    (tmp_path / "secret").write_text(CLIENT_SECRET + "\n")
    with running(tmp_path) as consortium:
        consortium.start_coordinator({"client_id": "starling-web", "client_secret_file": "secret"}, tls=True)
        consortium.provider.stop()
        response = page.goto(f"{consortium.url}sign-in-with-provider")
        assert response is not None and response.status == 502
        expect(page.locator("main")).to_contain_text(consortium.provider.issuer)
        for _ in range(2):
            consortium.provider.restart()
            sign_in_at_provider(page, consortium.url, "ada")
            assert [cookie["secure"] for cookie in page.context.cookies() if "starling" in cookie["name"]] == [True]
            page.get_by_role("button", name="Sign out").click()


def test_without_a_provider_a_link_signs_one_browser_in(tmp_path: Path, page: Page) -> None:
    with running(tmp_path) as consortium:
        consortium.start_coordinator(tls=True)
        for path in ["", "runs.json", "metrics", "health.json"]:
            response = page.goto(consortium.url + path)
            assert response is not None and response.status == 403
        link = consortium.link(consortium.enrol("bob", "cardio", "analyst"))
        page.goto(link)
        inspect(page, "sign-in-link")
        open_link(page, link)
        inspect(page, "runs-empty")
        page.get_by_role("link", name="Catalogue").click()
        inspect(page, "catalogue-empty")
        page.get_by_role("button", name="Sign out").click()
        page.goto(link)
        page.get_by_role("button", name="Sign in").click()
        expect(page.locator("main")).to_contain_text("has been used")

        tls = ssl.create_default_context(cafile=tmp_path / "ca/ca.pem")
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        tls.load_cert_chain(tmp_path / "bob.pem")
        holder = Client(consortium.url, tls)
        assert (holder.send("runs.json").status, holder.send("new-run").status) == (200, 403)
        assert holder.sign_in(None).send("new-run").status == 200


def test_with_tls_a_visitor_sees_only_the_metrics_of_the_default_project(tmp_path: Path) -> None:
    with running(tmp_path) as consortium:
        consortium.start_coordinator()
        run_file = "name = 'a'\ndata.name = 'heart'\nanalysis.kind = 'describe'\nsecure = {}\ncohort.min_workers = 2\n"
        public, private = consortium.submit(run_file), consortium.submit(run_file, "--project=cardio")
        visitor = Client(consortium.url)
        metrics = visitor.send("metrics").text
        assert public in metrics and f'{private}"' not in metrics
        for path in ["", "runs.json", "compare", f"runs/{public}", f"runs/{private}"]:
            reply = visitor.send(path)
            assert reply.status == 403 and "starling login --web" in reply.text, path
        assert visitor.send(f"runs/{public}/download?file=report").status == 403
        assert visitor.send(f"runs/{public}/control", {"command": "cancel"}).status == 403
