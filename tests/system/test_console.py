"""The console, the admin API and the audit log on a real cluster."""

from __future__ import annotations

import csv
import io
import json
import os
import shutil
import ssl
import sys
import time
from pathlib import Path

import pytest

from cfs.cli.commands.up import free_port
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.node import processes
from tests.system.cluster import FULL, LENIENT, cfs, run, until
from tests.system.conftest import running
from tests.system.console import (
    Api,
    admin,
    as_role,
    chromium,
    confirm,
    connect,
    recorded,
    show,
    sign_in_link,
    sign_in_with_key,
    visit,
)
from tests.system.databases import check_databases, create_databases, delete_databases
from tests.system.firefox import firefox

GROUPS = 16
SMALL = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
OPTIONS = SMALL
ROLES = ("viewer", "operator", "administrator")
PRIVATE = "confidential"
HOSTILE = {
    "<script>alert(1)<": "<script>alert(1)<",
    "<img src=x onerror=alert(1)>": "<img src=x onerror=alert(1)>",
    'it\'s "$(quoted)" & #?%': 'it\'s "$(quoted)" & #?%',
    "two\nforged=lines\x1b[2J": r"two\nforged=lines\x1b[2J",
    "=cmd|' calc'!A1": "=cmd|' calc'!A1",
    os.fsdecode(b"latin\xe9"): r"latin\xe9",
}
"""File names, and how the page shows them."""
LEAST_ROLE = {
    "viewer": {
        "GET": "status performance jobs nodes/maintenance site settings forecast backups session "
        "classes volumes",
        "POST": "session session/revoke",
    },
    "operator": {
        "GET": "events shares files snapshots snapshots/files trash usage contention cost",
        "POST": "jobs jobs/control nodes/drain nodes/undrain site/pause site/resume "
        "nodes/maintenance nodes/maintenance/end disks/drain disks/undrain "
        "gateways/forget snapshots snapshots/restore trash/restore",
    },
    "administrator": {
        "GET": "tokens audit audit.csv audit/verification buckets buckets/settings keys users "
        "targets",
        "POST": "nodes/remove site/failover settings snapshots/delete trash/retention tokens "
        "tokens/revoke upgrade/abort classes/assign volumes volumes/limits buckets "
        "buckets/settings buckets/public buckets/delete buckets/remove keys keys/remove "
        "keys/settings users users/enabled users/remove groups groups/enabled groups/remove "
        "policies policies/attach policies/detach policies/remove",
    },
    "user": {
        "GET": "objects objects/buckets objects/versions objects/snapshots objects/trash "
        "objects/content objects/usage objects/link session/key",
        "POST": "objects/delete objects/restore objects/link session/key/revoke",
        "PUT": "objects/content",
    },
    "anybody": {
        "GET": "shared session/providers",
        "POST": "session/key session/provider/start session/provider",
    },
}
OPEN_VIEWS = ("overview", "nodes", "jobs", "sites", "gateways", "reduction", "classes", "volumes")
VIEWS = (*OPEN_VIEWS, "usage", "contention", "snapshots", "trash", "audit", "tokens")
VIEWS += ("files", "buckets", "users", "keys")


@pytest.fixture(scope="module")
def api(cluster):
    api = connect(cluster)
    admin(cluster, "trash", "keep", "1d")
    for name in HOSTILE:
        (cluster.mount / PRIVATE / name).mkdir(parents=True)
        (cluster.mount / PRIVATE / name / name).write_text("first")
    api.post("/snapshots", name=PRIVATE, path=f"/{PRIVATE}")
    return api


def test_requests_for_files_leave_no_descriptors(cluster, api):
    directory = Path(f"/proc/{processes.running(cluster.state / 'admin/console')}/fd")
    api.get("/trash")
    before = len(list(directory.iterdir()))
    for _ in range(12):
        api.get("/trash")
    assert len(list(directory.iterdir())) < before + 4


@pytest.mark.acceptance
def test_an_idle_console_follows_a_ca_rotation(tmp_path):
    with running(tmp_path, *SMALL) as cluster:
        api = connect(cluster)
        cfs("cluster", "rotate-ca", "--dir", cluster.state / "admin", timeout=240)
        assert api.get("/status")["health"] == "ok"


def test_every_route_with_every_role(api):
    least = {
        (method, f"/api/v1/{path}"): role
        for role, methods in LEAST_ROLE.items()
        for method, paths in methods.items()
        for path in paths.split()
    }
    paths = json.loads(Api(api.url).send("GET", "/openapi.json")[2])["paths"]
    assert {(m.upper(), p): o["x-role"] for p in paths for m, o in paths[p].items()} == least
    callers = {role: as_role(api, role) for role in ROLES}
    callers["root's key"] = sign_in_with_key(api, api.post("/keys", user="root"))
    admitted = {role: ROLES[at:] for at, role in enumerate(ROLES)}
    admitted |= {"user": ("administrator", "root's key"), "anybody": callers}
    callers["viewer"].get("/tokens", expect=403)
    recorded(api, action="api_request", user="a-viewer", outcome="denied")
    for (method, path), needed in least.items():
        target = f"{path}?unknown=1"  # refused after the role check, so nothing changes
        assert Api(api.url).send(method, target)[0] == (400 if needed == "anybody" else 401)
        for role, caller in callers.items():
            allowed = role in admitted[needed]
            assert caller.send(method, target)[0] == (400 if allowed else 403), (role, path)


def test_a_viewer_sees_no_file_names_or_secrets(cluster, api):
    secret = json.loads(admin(cluster, "s3", "key", "create", "--user", "root"))["secret"]
    job = api.post("/snapshots/restore", name=PRIVATE, path=f"/{PRIVATE}")["id"]

    def finished():
        return [j for j in api.get("/jobs")["jobs"] if (j["id"], j["state"]) == (job, "done")]

    until(finished, seconds=90, what="the restore")
    assert finished()[0]["started_by"] == "script (api)"
    assert PRIVATE in admin(cluster, "admin", "jobs", "--all")
    viewer = as_role(api, "viewer")
    seen = json.dumps([viewer.get(f"/{path}") for path in LEAST_ROLE["viewer"]["GET"].split()])
    assert "storage1" in seen
    assert [text for text in (PRIVATE, secret, api.token, viewer.token) if text in seen] == []


def test_tokens_expire_are_revoked_and_links_work_once(cluster, api):
    brief, revoked = as_role(api, "viewer", valid_s=1), as_role(api, "operator")
    admin(cluster, "admin", "token", "revoke", revoked.get("/session")["token_id"])
    assert "revoked" in revoked.get("/status", expect=401)["error"]
    recorded(api, action="sign_in", outcome="denied", user="a-operator", address="127.0.0.1")
    until(lambda: brief.send("GET", "/api/v1/session")[0] == 401, seconds=60, what="the expiry")
    link = Api(api.url, sign_in_link(cluster, "ann", "viewer")["link"].partition("#token=")[2])
    link.get("/status", expect=401)
    session = Api(api.url, link.post("/session")["secret"])
    link.post("/session", expect=401)
    assert session.get("/session")["name"] == "ann"
    stored = admin(cluster, "admin", "token", "list") + admin(cluster, "admin", "audit")
    stored += (cluster.state / "meta1/log/node.log").read_text()
    unwrap = LocalTokens.load(cluster.state / "admin/console").unwrap
    assert [c.token for c in (api, revoked, link, session) if unwrap(c.token) in stored] == []


def test_a_browsers_tokens_are_useless_once_a_loopback_console_stops(cluster, api):
    link = sign_in_link(cluster, "ann", "viewer")["link"].partition("#token=")[2]
    session = api.post("/session")
    assert not session["from_link"]
    assert Api(api.url, session["secret"]).get("/session")["name"] == "script"
    admin(cluster, "console", "--stop")
    api.url = sign_in_link(cluster, "ann", "viewer")["url"]
    for secret in (link, session["secret"]):
        assert "restarted" in Api(api.url, secret).post("/session", expect=401)["error"]
    assert api.get("/session")["name"] == "script"


def test_other_hosts_origins_and_files_are_refused(api):
    for target in ("/", "/api/v1/status"):
        assert api.send("GET", target, host="localhost:1")[0] == 200
        assert api.send("GET", target, host="127.0.0.1.rebound.invalid")[0] == 421
        assert api.send("GET", target, origin="http://other.invalid")[0] == 403
    for target in (
        "/../handler.py",
        "/%2e%2e/handler.py",
        f"/{PRIVATE}",
        "/metrics",
        "/manual/../handler.py",
        "/manual//etc/passwd",
    ):
        assert api.send("GET", target)[0] == 404
    assert "default-src 'none'" in api.send("GET", "/")[1]["content-security-policy"]


def test_a_deleted_tree_returns_with_its_owners_links_and_attributes(cluster, api):
    def links_reach_the_trash():  # a mount learns of the trash when it next renews its session
        (cluster.mount / "probe").touch()
        (cluster.mount / "probe-link").hardlink_to(cluster.mount / "probe")
        (cluster.mount / "probe-link").unlink()
        return api.get("/trash", search="probe-link")["entries"]

    until(links_reach_the_trash, seconds=90, what="a removed hard link in the trash")
    top = cluster.mount / "tree"
    (top / "inner").mkdir(parents=True)
    (top / "inner/file").write_text("kept")
    (top / "link").hardlink_to(top / "inner/file")
    (top / "symbolic").symlink_to("inner/file")
    os.setxattr(top / "inner", "user.colour", b"red")
    run("chown", "-R", "1001:1002", top)
    (top / "inner").chmod(0o2750)

    def listing():
        return sorted(run("find", top, "-printf", r"%p %y %m %U %G %n\n").stdout.splitlines())

    before = listing()
    shutil.rmtree(top)
    top.mkdir()
    cfs("sync", cluster.mount)
    assert [e["path"] for e in api.get("/trash", search="inner/file")["entries"]] == ["/tree"]
    assert "File exists" in api.post("/trash/restore", path="/tree", expect=409)["error"]
    top.rename(cluster.mount / "moved")
    assert api.post("/trash/restore", path="/tree") == {"restored": 5, "hidden": 0}
    assert listing() == before
    assert (top / "symbolic").read_text() == "kept"
    assert os.getxattr(top / "inner", "user.colour") == b"red"
    assert api.get("/trash", search="/tree")["entries"] == []

    (limited := cluster.mount / "limited").mkdir()
    admin(cluster, "quota", "set", limited, "--bytes", "1M")
    (limited / "file").write_text("counted")
    (limited / "link").hardlink_to(limited / "file")
    shutil.rmtree(limited)
    cfs("sync", cluster.mount)
    assert api.post("/trash/restore", path="/limited") == {"restored": 3, "hidden": 0}
    assert (limited / "link").read_text() == "counted"
    assert os.statvfs(limited).f_blocks * os.statvfs(limited).f_frsize == 1 << 20

    create_databases(databases := cluster.mount / "databases")
    delete_databases(databases)
    api.post("/trash/restore", path="/databases")
    check_databases(databases)

    admin(cluster, "snapshot", "create", "of-tree", top)
    shutil.rmtree(top)
    cfs("sync", cluster.mount)
    api.post("/snapshots/restore", name="of-tree", path="/databases", expect=404)
    job = api.post("/snapshots/restore", name="of-tree", path="/tree")["id"]
    admin(cluster, "admin", "job", "attach", job)
    assert listing() == before
    admin(cluster, "snapshot", "delete", "of-tree")
    cfs("trash", "empty", cluster.mount)


def test_the_audit_log_covers_every_caller_and_keeps_names_as_text(cluster, api):
    recorded(api, action="trash_keep", via="cli", identity="admin", outcome="ok")
    recorded(api, action="snapshot_create", via="api", user="script", outcome="ok")
    assert cfs("admin", "settings", "--dir", cluster.state / "client", check=False).returncode
    recorded(api, action="sign_in", identity="client", outcome="denied")
    cluster.join("newcomer")
    until(
        lambda: "newcomer" in recorded(api, action="node_join", outcome="ok")["arguments"],
        seconds=90,
        what="the audit entry of the join",
    )
    for name in HOSTILE:
        api.post("/trash/restore", path=f"/{name}", expect=404)
        entry = recorded(api, action="undelete", outcome="failed")
        assert json.loads(entry["arguments"]) == {"path": f"/{name}"}
    exported = api.send("GET", "/api/v1/audit.csv")[2]
    assert len(list(csv.reader(io.StringIO(exported)))) == len(exported.splitlines())
    printed = cfs("admin", "audit", "--dir", cluster.state / "admin").stdout
    for text in (exported, printed, (cluster.state / "meta1/log/node.log").read_text()):
        assert "forged" in text
        assert "\nforged" not in text
        assert "\x1b" not in text
    anchor = api.get("/audit/verification")["anchor"]
    assert json.loads(admin(cluster, "admin", "audit", "--verify", "--anchor", anchor))["entries"]


@pytest.mark.acceptance
def test_the_console_links_to_a_manual_with_search_and_the_commands(cluster):
    link = sign_in_link(cluster, "reader", "viewer")["link"]
    with chromium() as browser, visit(browser, link) as page:
        with page.expect_popup() as opened:
            page.get_by_role("link", name="Manual").click()
        manual = opened.value
        manual.get_by_role("textbox", name="Search").press_sequentially("undelete")
        manual.locator("a.md-search-result__link[href*='commands/cfs-undelete']").first.click()
        manual.get_by_text("Restore a deleted file or directory from the trash.").first.wait_for()
        assert manual.evaluate("() => sessionStorage.getItem('session')") is None


@pytest.mark.acceptance
def test_every_view_shows_hostile_names_as_text_and_fits_a_phone(cluster, api):
    link = sign_in_link(cluster, "cat", "administrator")["link"]
    phone = {"viewport": {"width": 375, "height": 700}, "color_scheme": "dark"}
    with chromium() as browser, visit(browser, link, **phone) as page:
        for view in VIEWS:
            show(page, view)
            assert page.get_by_text("Not available").count() == 0, view
            assert page.evaluate("() => document.documentElement.scrollWidth") <= 375, view
        show(page, "usage")
        page.get_by_role("cell", name="root", exact=True).wait_for()
        page.locator("a.tile", has_text=PRIVATE).click()
        for shown in HOSTILE.values():
            page.locator("a.file", has_text=shown).click()
            page.get_by_text("in 1 file,").wait_for()
            page.go_back()
        show(page, "snapshots")
        page.get_by_role("link", name=PRIVATE).click()
        for name, shown in HOSTILE.items():
            file = cluster.mount / PRIVATE / name / name
            file.write_text("second")
            page.locator("a.file", has_text=shown).click()
            page.locator("span.file", has_text=shown).wait_for()
            page.locator("td[data-label=Owner]", has_text="root").wait_for()
            confirm(page, page.locator("td button"))
            until(lambda file=file: file.read_text() == "first", seconds=90, what=shown)
            page.go_back()
        show(page, "jobs")
        page.keyboard.press("Tab")
        for _ in range(len(VIEWS) + 4):
            if page.locator(":focus").inner_text() != "Start scrub":
                page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        page.get_by_text("cfs admin scrub --detach").wait_for()
        for key in ("Tab", "Tab", "Enter"):
            page.keyboard.press(key)
        page.get_by_text("Scrub #").wait_for()
        assert page.locator(":focus").inner_text() == "Start scrub"
        page.get_by_role("button", name="Sign out").click()
        recorded(api, action="api_token_revoke", user="cat", via="console", outcome="ok")


@pytest.mark.acceptance
def test_firefox_shows_every_view_and_restores_a_file(cluster, api):
    name = "<img src=x onerror=alert(1)>"
    file = cluster.mount / PRIVATE / name / name
    file.write_text("second")
    with firefox(sign_in_link(cluster, "fox", "administrator")["link"]) as window:
        for view in (*VIEWS, "snapshots"):
            window.click(f'nav a[href="#/{view}"]')
            window.find(f"#{view} > :not(.loading)")
            assert "Not available" not in window.evaluate("return document.body.innerText"), view
        window.click(f'//a[.="{PRIVATE}"]')
        window.click(f'//a[contains(., "{name}")]')
        window.find("span.file")
        window.click("td button")
        window.find("dialog code:not(:empty)")
        window.click("dialog footer button:last-child")
        until(lambda: file.read_text() == "first", seconds=90, what="the restore")


def test_an_operator_restores_a_file_while_a_viewer_sees_a_node_die(cluster, api):
    for name in HOSTILE:
        (cluster.mount / name).write_text("precious")
        (cluster.mount / name).unlink()
    cfs("sync", cluster.mount)
    links = [
        sign_in_link(cluster, *user)["link"] for user in (("bo", "operator"), ("vi", "viewer"))
    ]
    with (
        chromium() as browser,
        visit(browser, links[0], outage=not FULL) as operator,
        visit(browser, links[1], outage=not FULL) as viewer,
    ):
        show(operator, "trash")
        assert "token" not in operator.url
        for shown in HOSTILE.values():
            operator.get_by_text(f"/{shown}", exact=True).wait_for()
        name = next(iter(HOSTILE))
        command = confirm(operator, operator.locator("tr", has_text=name).get_by_role("button"))
        assert command == f"cfs undelete \"$MOUNT\"'/{name}'"
        assert (cluster.mount / name).read_text() == "precious"
        recorded(api, action="undelete", user="bo", via="console", outcome="ok")
        for view in reversed(OPEN_VIEWS):
            show(viewer, view)
            assert viewer.locator("main button").count() == 0
        assert viewer.locator("nav a").count() == len(OPEN_VIEWS) + 1  # and the manual
        cluster.kill("storage1")
        killed = time.monotonic()
        viewer.locator(".problems li", has_text="storage1").get_by_text("start it").first.wait_for()
        assert time.monotonic() - killed < 10 * LENIENT


@pytest.mark.acceptance
def test_schemathesis_finds_no_server_error(tmp_path):
    with running(tmp_path / "cluster", "--groups", GROUPS, *OPTIONS) as cluster:
        api = connect(cluster)
        checks = "not_a_server_error,status_code_conformance,response_schema_conformance"
        done = run(
            Path(sys.prefix, "clients/bin/schemathesis"),
            "run",
            f"{api.url}/openapi.json",
            "--header",
            f"Authorization: Bearer {api.token}",
            "--checks",
            checks,
            "--phases",
            "coverage,fuzzing",
            "--max-examples",
            25,
            "--seed",
            1,
            "--exclude-path-regex",
            "/revoke$",  # it would revoke its own token
            "--request-timeout",
            120,
            "--suppress-health-check",
            "all",
            cwd=tmp_path,
            timeout=1800,
        )
        print(done.stdout)
        assert api.get("/audit/verification")["intact"]


@pytest.mark.acceptance
def test_the_page_and_the_audit_log_outlive_the_leader(tmp_path):
    with running(tmp_path, "--groups", GROUPS, *OPTIONS, "--meta", 3) as cluster:
        api, link = connect(cluster), sign_in_link(cluster, "ann", "operator")["link"]
        anchor = api.get("/audit/verification")["anchor"]
        with chromium() as browser, visit(browser, link, outage=True) as page:
            show(page, "overview")
            for expected in ("The cluster is degraded", "The cluster is unreachable"):
                admin(cluster, "admin", "audit", "--verify", "--anchor", anchor)
                (leader,) = (n["name"] for n in api.get("/status")["nodes"] if n["root_leader"])
                cluster.kill(leader)
                page.get_by_text(expected).wait_for(timeout=10_000)
            cluster.up()
            page.get_by_text("The cluster is unreachable").wait_for(state="detached")
        cfs("down", "--state", cluster.state)
        with pytest.raises(ConnectionRefusedError):
            api.get("/status")


@pytest.mark.acceptance
@pytest.mark.old_level
def test_other_addresses_get_tls_and_only_the_audit_log_needs_level_4(tmp_path):
    with running(tmp_path, "--groups", GROUPS, *SMALL, "--level", 3) as cluster:
        token, directory, port = connect(cluster).token, cluster.state / "admin", free_port()
        admin(cluster, "console", "--stop")
        # This spelling of 127.0.0.1 is not taken for loopback, yet exposes nothing to the network.
        words = ["serve", "console", "--dir", str(directory), "--listen", f"0x7f000001:{port}"]
        log = tmp_path / "console.log"
        processes.start(words, directory / "console", log)
        until(lambda: "console_serving" in log.read_text(), seconds=90, what=log.read_text)
        assert Api(f"http://127.0.0.1:{port}", token).send("GET", "/")[0] == 400
        trust = ssl.create_default_context(cafile=next(directory.rglob("ca.pem")))
        api = Api(f"https://localhost:{port}", token, trust)
        api.post("/snapshots", name="early")
        assert "upgrade finish" in api.get("/audit", expect=409)["error"]
        assert "action=snapshot_create" in (cluster.state / "meta1/log/node.log").read_text()
        assert sign_in_link(cluster, "ann", "viewer")["url"].startswith("https://")
        cluster.join("stolen", role="admin")
        admin(cluster, "node", "lost", "stolen")
        api.get("/status", expect=401)
