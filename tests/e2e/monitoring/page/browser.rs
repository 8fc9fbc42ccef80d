//! Headless Chromium, controlled with its DevTools protocol over a pipe.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{TIMEOUT, has_or_skip};

/// The protocol uses the file descriptors 3 and 4. The browser ends when they are closed, and
/// resolves no host name.
const SCRIPT: &str = "exec chromium --headless --remote-debugging-pipe --user-data-dir=profile \
                      --no-first-run --disable-gpu --disable-dev-shm-usage \
                      --disable-background-networking --disable-component-update \
                      --disable-extensions --no-proxy-server '--host-resolver-rules=MAP * \
                      ~NOTFOUND, EXCLUDE 127.*' --no-startup-window \
                      --disable-renderer-backgrounding --password-store=basic \
                      --disable-features=InitialWebUI,WebUIReloadButton,WebUIOmniboxPopup,\
                      WebUIOmniboxAimPopup,PreloadTopChromeWebUI \"$@\" 3<&0 4>&1 </dev/null >&2";

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One browser runs at a time, because several would take the processors from the other tests.
/// With a process for each test, a group in .config/nextest.toml does the same.
static TURN: Mutex<()> = Mutex::new(());

/// A browser with one tab. Dropping it kills all its processes.
pub(super) struct Browser {
    child: Child,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<Value>,
    home: TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Browser {
    pub(super) fn start_or_skip() -> Option<Browser> {
        if !has_or_skip(&["chromium"]) {
            return None;
        }
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let home = tempfile::tempdir().expect("a scratch folder");
        let mut command = Command::new("sh");
        // Chromium has no sandbox for root, and that of other users needs user namespaces, which
        // some distributions forbid. The browser loads only our own page.
        command
            .args(["-c", SCRIPT, "sh", "--no-sandbox"])
            .current_dir(&home)
            .envs(["HOME", "TMPDIR"].map(|name| (name, home.path())))
            .process_group(0);
        let log = File::create(home.path().join("log")).expect("a log");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("a shell");
        let (output, (sender, messages)) = (
            BufReader::new(child.stdout.take().expect("piped")),
            channel(),
        );
        let mut parsed = output
            .split(0)
            .map_while(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
        std::thread::spawn(move || parsed.try_for_each(|message| sender.send(message)));
        let mut browser = Browser {
            child,
            messages,
            last_id: 0,
            session: None,
            home,
            _turn: turn,
        };
        // A context in memory does not wait for databases, which threads with a low priority would
        // open.
        let context =
            browser.call("Target.createBrowserContext", json!({}))["browserContextId"].clone();
        let tab = browser.call(
            "Target.createTarget",
            json!({"url": "about:blank", "browserContextId": context}),
        );
        let attached = browser.call(
            "Target.attachToTarget",
            json!({"targetId": tab["targetId"], "flatten": true}),
        );
        browser.session = Some(attached["sessionId"].clone());
        browser.call("Runtime.enable", json!({}));
        browser.call("Page.enable", json!({}));
        browser.resize(1400);
        Some(browser)
    }

    pub(super) fn call(&mut self, method: &str, params: Value) -> Value {
        let reply = self.exchange(method, params);
        reply
            .get("result")
            .unwrap_or_else(|| panic!("{method}: {reply}"))
            .clone()
    }

    /// Returns the reply to a request. Panics if a script of the page has thrown an exception.
    fn exchange(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        for session in self.session.iter() {
            request["sessionId"] = session.clone();
        }
        // The end of the browser is reported below, with its log.
        let _ = self
            .child
            .stdin
            .as_ref()
            .expect("piped")
            .write_all(format!("{request}\0").as_bytes());
        loop {
            let log = || fs::read_to_string(self.home.path().join("log")).unwrap_or_default();
            let message = self
                .messages
                .recv_timeout(4 * TIMEOUT)
                .unwrap_or_else(|why| panic!("{method}: {why}\n{}", log()));
            assert_ne!(message["method"], "Runtime.exceptionThrown", "{message}");
            if message["id"] == self.last_id {
                return message;
            }
        }
    }

    pub(super) fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
        self.wait(&format!(
            "location.href === {url:?} && document.readyState === 'complete'"
        ));
    }

    pub(super) fn resize(&mut self, width: u32) {
        let metrics =
            json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// The value of a script, in which `$` finds an element. Null if it fails.
    pub(super) fn eval(&mut self, script: &str) -> Value {
        let script =
            format!("{{ const $ = selector => document.querySelector(selector); {script} }}");
        let params = json!({"expression": script, "returnByValue": true, "awaitPromise": true});
        self.exchange("Runtime.evaluate", params)["result"]["result"]["value"].clone()
    }

    /// Waits until a script returns true.
    pub(super) fn wait(&mut self, script: &str) {
        let deadline = Instant::now() + 4 * TIMEOUT;
        while self.eval(script) != true {
            assert!(
                Instant::now() < deadline,
                "{script} stays false: {}",
                self.eval("document.body.innerText")
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait(&format!("$({selector:?}).innerText.includes({text:?})"));
    }

    /// Waits for a visible button, and clicks it.
    pub(super) fn click(&mut self, selector: &str) {
        self.wait(&format!(
            "$({selector:?}).checkVisibility() && !$({selector:?}).click()"
        ));
    }

    /// Clicks with the mouse, this many pixels to the right of and below the corner of an element.
    pub(super) fn click_inside(&mut self, selector: &str, pixels: u32) {
        let at = self.eval(&format!(
            "const b = $({selector:?}).getBoundingClientRect(); [b.x + {pixels}, b.y + {pixels}]"
        ));
        for kind in ["mousePressed", "mouseReleased"] {
            let event =
                json!({"type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    pub(super) fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Enter" => (13, "\r"),
            "Tab" => (9, ""),
            _ => (0, ""),
        };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text});
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Types a text, and presses Enter.
    pub(super) fn enter(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text}));
        self.press("Enter");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}
