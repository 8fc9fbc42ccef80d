//! The web page of a real gateway and cluster, in headless Chromium.

/// A browser, and input to it.
mod browser;

use std::time::Instant;

use mcomp_client::meta::AllocationSpec;
use serde_json::json;

use crate::commands::up::Up;
use crate::gateway::Gateway;
use crate::harness::{Setup, TIMEOUT, seconds, wait_until};
use crate::monitoring::metrics::{http, with_http};
use browser::Browser;

const JSON: &str = "Content-Type: application/json\r\n";

fn url(gateway: &Gateway) -> String {
    format!("http://{}/", gateway.address)
}

/// A script that tells whether the first line of the map shows recent writes, at this share of its
/// width.
fn has_ink(share: f64) -> String {
    format!(
        "const c = $('canvas + canvas'); c.getContext('2d').getImageData(c.width * {share}, 26, \
         1, 1).data[3] > 0"
    )
}

#[test]
fn allocations_are_found_by_mouse_and_by_keys() {
    const MARKUP: &str = "<img src=x onerror=alert(1)>";
    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    let cluster = Setup::new(1, "1MiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    browser.open(&url(&gateway));
    browser.wait_for_text("#panel", "None yet");
    let client = cluster.client();
    let session = client.session_with_ttl(4 * TIMEOUT).expect("a session");
    let spec = |name: &str| AllocationSpec {
        size: 256 << 10,
        name: Some(name.into()),
        ..AllocationSpec::default()
    };
    let labels = [
        ("unit", "kelvin\u{202e}"),
        (
            "array",
            r#"{"dtype":"<f4","itemsize":4,"shape":[256,256],"order":"C"}"#,
        ),
        ("dims", r#"["y","x"]"#),
    ];
    let labels = Vec::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let grid = session
        .allocate(AllocationSpec {
            labels,
            ..spec("grid")
        })
        .expect("memory");
    let leased = session
        .allocate(AllocationSpec {
            lease_ms: Some(600_000),
            ..spec(MARKUP)
        })
        .expect("memory");
    let _lock = session.lock("nightly", TIMEOUT).expect("a lock");
    client.write_at(grid.addr, b"hello").expect("a write");
    for text in ["nightly", MARKUP, "min left"] {
        browser.wait_for_text("#holders", text);
    }
    browser.wait_for_text("#panel", MARKUP);
    assert_eq!(
        browser.eval("!$('img') && !$('[data-action]:not([hidden])')"),
        true,
        "no markup and no buttons"
    );
    for path in [
        "/v1/live/0",
        "/v1/allocations",
        &format!("/v1/allocations/{}", leased.addr),
    ] {
        let text = gateway.get(path).json().to_string();
        let rights = [session.id(), leased.lease.as_ref().expect("a lease").id];
        assert!(
            !rights.iter().any(|id| text.contains(&id.to_string())),
            "{text}"
        );
    }

    browser.click_inside(".sheet", 40);
    for text in [
        r"kelvin\u{202e}",
        "float32 (y: 256, x: 256)",
        "68 65 6c 6c 6f",
        &session.id().to_string()[..8],
    ] {
        browser.wait_for_text("#panel", text);
    }
    let mapping = client.map("grid").expect("a mapping");
    browser.wait_for_text(
        "#panel",
        &client.admin().mappings(0).expect("a report").mappings[0].machine,
    );
    browser.wait("$('canvas + canvas').getContext('2d').getImageData(200, 0, 1, 1).data[3] > 0");
    drop(mapping);
    browser.wait("!$('#panel').innerText.includes('Mapped on')");
    browser.press("Escape");
    browser.press("/");
    browser.enter("onerror");
    browser.wait_for_text("#panel", "Lease ends in");
    browser.press("ArrowLeft");
    browser.wait_for_text("#panel h2", "grid");
    browser.press("Enter");
    browser.wait_for_text("#panel h2", "Server 0");
    browser.press("Tab");
    browser.eval("window.before = $('#panel').innerText");
    browser.wait("$('#panel').innerText !== before");
    browser.press("Enter");
    browser.wait_for_text("#panel", "1 of 2 match");

    browser.click("#theme");
    browser.wait("$('canvas').getContext('2d').getImageData(200, 20, 1, 1).data[0] < 100");
    browser.resize(390);
    browser.wait("$('canvas').width < 390 && document.documentElement.scrollWidth <= 390");
    browser.wait(
        "$('canvas').offsetWidth === $('canvas').width && $('canvas').offsetHeight === \
         $('canvas').height",
    );
    drop(gateway);
    browser.wait_for_text(
        "#summary",
        "The gateway does not reply. The picture is from",
    );
}

#[test]
fn a_split_allocation_is_listed_once_and_drawn_in_extents() {
    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    let cluster = Setup::new(2, "1MiB").start_servers();
    cluster.ok(&["alloc", "512KiB", "--name", "grid", "--split=1,0"]);
    cluster.ok(&["write", "grid", "hello"]);
    let gateway = Gateway::start(&cluster, &[]);
    browser.open(&url(&gateway));
    browser.wait_for_text("#panel", "1 in all");
    assert_eq!(
        gateway.get("/v1/allocations").json()["split"],
        json!([[1, 0]])
    );
    // The map begins with the second extent.
    browser.click_inside(".sheet", 40);
    for text in [
        "512 KiB in 2 extents",
        "256 KiB on server 0",
        "256 KiB on server 1",
        "68 65 6c 6c 6f",
    ] {
        browser.wait_for_text("#panel", text);
    }
}

#[test]
fn the_map_includes_memory_that_is_not_taken_yet() {
    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    let cluster = Setup::new(1, "1MiB").start_servers();
    cluster.ok(&["alloc", "1MiB", "--name", "grid"]);
    let gateway = Gateway::start(&cluster, &[]);
    browser.open(&url(&gateway));
    browser.wait_for_text("#panel", "1 in all");
    assert_eq!(browser.eval("$('#zoom').hidden"), true);

    browser.call(
        "Page.addScriptToEvaluateOnNewDocument",
        json!({"source": include_str!("page/on_demand.js")}),
    );
    browser.open(&url(&gateway));
    browser.wait("!$('#zoom').hidden");
    browser.wait_for_text("#panel", "1 in all");
    browser.click_inside(".sheet", 200);
    browser.wait_for_text("#panel h2", "Server 0");
    browser.click("#zoom");
    browser.click_inside(".sheet", 200);
    browser.wait_for_text("#panel h2", "grid");
}

#[test]
fn a_ragged_table_is_not_shown_as_empty() {
    let cluster = Setup::new(1, "1MiB").start_servers();
    let addr = cluster.ok(&["alloc", "1", "--label=table=ragged", "--label=length=0"]);
    let listing = String::from_utf8(cluster.ok(&["ls"])).expect("text");
    assert!(!listing.contains("length"), "{listing}");
    let gateway = Gateway::start(&cluster, &[]);
    let path = format!("/v1/allocations/{}", String::from_utf8_lossy(&addr).trim());
    wait_until("the page has the table's label, and no length", || {
        gateway.get("/v1/live/0");
        gateway.get(&path).json()["labels"] == json!([["table", "ragged"]])
    });
}

#[test]
fn the_age_of_the_newest_verified_copy_is_shown() {
    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    let cluster = Setup::new(1, "64KiB")
        .with("[snapshot]\nbackup = 'backup'\nhold_max = '5s'")
        .start();
    let gateway = Gateway::start(&cluster, &[]);
    browser.open(&url(&gateway));
    browser.wait_for_text(
        "#snapshots",
        "Newest verified copy in the backup: none known",
    );
    cluster.ok(&["snapshot", "create"]);
    browser.wait("/Newest verified copy in the backup: \\d.* ago/.test($('#snapshots').innerText)");
}

#[test]
fn buttons_kill_a_server_and_its_memory_lives_on() {
    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    let cluster = Setup::new(3, "256KiB").replicated(3).prepare();
    let _up = Up::start(&cluster);
    let gateway = Gateway::start(&cluster, &["--allow", "snapshots,faults"]);
    browser.call("Page.navigate", json!({"url": gateway.url}));
    browser.wait_for_text("#summary", "has 3 copies");
    assert_eq!(
        browser.eval("location.href"),
        url(&gateway),
        "the token has left the address"
    );
    // The user declines the first question, and accepts the second one.
    browser
        .eval("window.questions = []; window.confirm = question => questions.push(question) > 1");
    browser.click("#servers [data-action=kill][data-id='2']");
    assert_eq!(browser.eval("$('#result').innerText"), "");
    let press = |browser: &mut Browser, action: &str, id: u32, state: &str| {
        browser.click(&format!("#servers [data-action={action}][data-id='{id}']"));
        browser.wait_for_text("#result", "Dismiss");
        browser.wait_for_text(&format!("#servers tbody tr:nth-child({})", id + 1), state);
    };
    press(&mut browser, "kill", 0, "down");
    browser.wait_for_text("#word", "DEGRADED");
    browser.wait_for_text("#servers", "serving, leader");
    browser.wait_for_text("#servers", "voter");
    let client = cluster.client();
    wait_until("the other copies show the writes", || {
        client.write_at(0, b"alive").is_ok() && browser.eval(&has_ink(0.01)) == true
    });
    browser.wait(&format!("{} === false", has_ink(0.5)));

    press(&mut browser, "freeze", 1, "no reply");
    browser.wait_for_text("#summary", "768 KiB of 768 KiB cannot be used");
    press(&mut browser, "thaw", 1, "serving");
    press(&mut browser, "start", 0, "serving");
    browser.wait_for_text("#word", "OK");
    assert_eq!(
        browser.eval("questions"),
        json!(["Kill server 2?", "Kill server 0?"])
    );
    assert!(
        gateway.get("/v1/history").json()["events"]
            .to_string()
            .contains("server 0: down")
    );
}

#[test]
fn buttons_need_permission_the_own_page_and_the_token() {
    let mut cluster = with_http(Setup::new(1, "64KiB").with("[snapshot]\nhold_max = \"2s\""));
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let gateway = Gateway::start(&cluster, &["--allow", "snapshots"]);
    let post = |gateway: &Gateway, fields: &str, body: &str| {
        gateway.call("POST", "/v1/actions", fields, body.as_bytes())
    };
    let snapshot = r#"{"action":"snapshot"}"#;
    let (_, token) = gateway.url.split_once("/#token=").expect("a token");
    let bearer = format!("Authorization: Bearer {token}\r\n");
    let fields = format!("{JSON}{bearer}");
    post(&gateway, JSON, snapshot).assert_problem(401, "denied");
    post(
        &Gateway::start(&cluster, &["--allow", "snapshots"]),
        &fields,
        snapshot,
    )
    .assert_problem(401, "denied");
    assert!(!gateway.get("/v1/live/0").json().to_string().contains(token));
    post(&gateway, &fields, r#"{"action":"kill","server":0}"#).assert_problem(403, "denied");
    post(&gateway, &fields, r#"{"action":"kill"}"#).assert_problem(400, "usage");
    post(
        &gateway,
        &format!("{bearer}Content-Type: text/plain\r\n"),
        snapshot,
    )
    .assert_problem(415, "usage");
    post(
        &gateway,
        &format!("{fields}Origin: http://other.example\r\n"),
        snapshot,
    )
    .assert_problem(403, "denied");
    Gateway::start(&cluster, &["--no-page"])
        .get("/")
        .assert_problem(404, "not_found");
    let token = cluster.dir.path().join("token");
    std::fs::write(&token, "a-word-of-some-length").expect("a file");
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(&token, private).expect("a mode");
    let locked = Gateway::start(&cluster, &["--allow", "snapshots", "--token-file", "token"]);
    post(&locked, JSON, snapshot).assert_problem(401, "denied");

    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    browser.open(&format!("http://{}/healthz", http(&cluster, 0)));
    let page = url(&gateway);
    for (mode, result) in [("no-cors", "sent"), ("cors", "stopped")] {
        let options = json!({"method": "POST", "mode": mode, "body": snapshot, "headers": {"content-type": "application/json"}});
        assert_eq!(
            browser.eval(&format!(
                "fetch('{page}v1/actions', {options}).then(() => 'sent', () => 'stopped')"
            )),
            result
        );
    }
    assert!(
        !cluster.snapshot_dir().exists(),
        "another site has pressed the button"
    );
    let frame =
        format!("Object.assign(document.createElement('iframe'), {{src: '{page}', onload}})");
    browser.eval(&format!(
        "new Promise(onload => document.body.append({frame})).then(() => true)"
    ));
    let frames = browser.call("Page.getFrameTree", json!({}));
    assert_eq!(
        frames["frameTree"]["childFrames"][0]["frame"]["unreachableUrl"], page,
        "{frames}"
    );

    browser.open(&page);
    browser.click("#save");
    browser.wait("$('#login').checkVisibility()");
    assert!(
        !cluster.snapshot_dir().exists(),
        "the button has worked without the token"
    );

    assert!(!locked.url.contains("token"), "{}", locked.url);
    browser.open(&url(&locked));
    browser.wait_for_text("#word", "LOCKED");
    browser.eval("$('#token').focus()");
    browser.enter("a-word-of-some-length");
    browser.click("#save");
    browser.wait_for_text("#result", "Created");
    browser.wait_for_text("#snapshots", "full");
    assert!(cluster.snapshot_dir().exists());
}

#[test]
fn many_viewers_get_no_error() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    let view = || {
        for _ in 0..10 {
            assert_eq!(gateway.get("/v1/live/0").json()["k"], 65536);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..32 {
            drop(scope.spawn(view));
        }
    });
}

/// With `--nocapture`, it prints the time to the first picture, and the load of the open page.
#[test]
fn a_hundred_servers_and_100000_allocations_are_shown() {
    let Some(mut browser) = Browser::start_or_skip() else {
        return;
    };
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    browser.call(
        "Page.addScriptToEvaluateOnNewDocument",
        json!({"source": include_str!("page/large.js")}),
    );
    browser.open(&url(&gateway));
    browser.wait_for_text("#panel", "100,000");
    eprintln!(
        "first picture after {} ms",
        browser.eval("new Promise(requestAnimationFrame).then(Math.round)")
    );
    assert_eq!(
        browser.eval("document.querySelectorAll('*').length < 2000"),
        true,
        "allocations are no elements"
    );

    browser.call("Performance.enable", json!({}));
    let processor_s = |browser: &mut Browser| {
        let reply = browser.call("Performance.getMetrics", json!({}));
        let found = reply["metrics"]
            .as_array()
            .and_then(|all| all.iter().find(|one| one["name"] == "ProcessTime"));
        found
            .and_then(|time| time["value"].as_f64())
            .expect("a time")
    };
    let (before, began) = (processor_s(&mut browser), Instant::now());
    let time_ms = seconds("MCOMP_TEST_PAGE_SECONDS", 1).as_millis();
    browser.eval(&format!("new Promise(end => setTimeout(end, {time_ms}))"));
    eprintln!(
        "{:.1} % of a core",
        100.0 * (processor_s(&mut browser) - before) / began.elapsed().as_secs_f64()
    );

    browser.press("/");
    browser.enter("cells/99999");
    browser.wait_for_text("#panel", "on server 99");
    browser.wait_for_text(".gutter", "Server 99");
}
