//! A headless browser, driven through its DevTools protocol.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::skip::skip;

/// Maximum time until a page shows something, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const STARTS_MAX: usize = 3;
const PAUSE: Duration = Duration::from_millis(50);
/// The protocol goes through descriptors 3 and 4. Nothing but members of the test can be reached,
/// by their address or by any name below `.test`.
const START: &str = "exec chromium --headless --remote-debugging-pipe --no-first-run --disable-gpu \
    --disable-dev-shm-usage --disable-extensions --disable-component-update --disable-background-networking \
    --disable-sync --hide-scrollbars --host-resolver-rules=\
    'MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' \
    \"$@\" about:blank 3<&0 4>&1 0</dev/null 1>&2";

/// Lets a test count a page's requests to the JSON API, and disturb them by their last name.
const NETWORK: &str = "{
    const network = window.network = { sent: {}, faults: {} }, real = fetch;
    window.fetch = async (url, options) => {
        const name = url.split('/').at(-1), fault = network.faults[name];
        network.sent[name] = (network.sent[name] ?? 0) + 1;
        network.token = options?.headers?.authorization ?? network.token;
        if (fault === 'refuse') return Response.json({ code: 8, message: 'etcdserver: too many requests' }, { status: 429 });
        if (fault === 'lose the request') throw new TypeError('Failed to fetch');
        if (fault === 'repeat') await real(url, options);
        const response = await real(url, options);
        if (fault === 'lose the response') throw new TypeError('Failed to fetch');
        while (network.faults[name] === 'delay') await new Promise(resume => setTimeout(resume, 20));
        return response;
    };
}";

/// A program that `make test` installs. Without it, reports the test as skipped.
pub fn tool(package: &str, program: &str) -> Option<PathBuf> {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent()?;
    let path = target.join(format!("tools/{package}/bin/{program}"));
    if !path.exists() {
        skip(
            &format!("the web console with {program}"),
            "install micromamba",
        );
    }
    path.exists().then_some(path)
}

pub struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    page: Value,
    last_id: u64,
    /// Errors of scripts, and what the page's policy has blocked.
    mistakes: Vec<String>,
    /// Whether the user agrees when the page asks, and how often it has.
    pub accepts: bool,
    questions: usize,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Without Chromium, reports the test as skipped and returns `None`.
    pub fn start() -> Option<Self> {
        Self::start_with(|_| {})
    }

    /// `prepare` fills the directory that is its home and its profile.
    pub fn start_with(prepare: impl Fn(&Path)) -> Option<Self> {
        if Command::new("chromium").arg("--version").output().is_err() {
            skip("the web console", "apt-get install chromium");
            return None;
        }
        // On a busy machine, it sometimes ends before it has begun.
        let launched = (0..STARTS_MAX).find_map(|_| {
            let mut browser = Self::launch(&prepare);
            let response = browser.ask("Browser.getVersion", &json!({}));
            response.is_some().then_some(browser)
        });
        let mut browser = launched.expect("chromium is installed, but does not start");
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        browser.page = browser.call("Target.attachToTarget", attach)["sessionId"].take();
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, json!({}));
        }
        browser.call(
            "Page.addScriptToEvaluateOnNewDocument",
            json!({ "source": NETWORK }),
        );
        // The members of a test have certificates of an authority that no browser knows.
        browser.call(
            "Security.setIgnoreCertificateErrors",
            json!({ "ignore": true }),
        );
        browser.looks(1280, 900, "light");
        Some(browser)
    }

    fn launch(prepare: impl Fn(&Path)) -> Self {
        let profile = tempfile::tempdir().expect("temporary directory");
        prepare(profile.path());
        let mut command = Command::new("sh");
        command
            .args(["-c", START, "sh"])
            .env("HOME", profile.path());
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        if nix::unistd::geteuid().is_root() {
            // It does not run as root with one.
            command.arg("--no-sandbox");
        }
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = piped.stderr(Stdio::null()).spawn().expect("sh");
        let commands = process.stdin.take().expect("pipe");
        let responses = process.stdout.take().expect("pipe");
        let (received, messages) = channel();
        std::thread::spawn(move || {
            for message in BufReader::new(responses).split(0) {
                let message = message.ok().and_then(|it| serde_json::from_slice(&it).ok());
                let Some(message) = message else { break };
                if received.send(message).is_err() {
                    break;
                }
            }
        });
        Self {
            process,
            commands,
            messages,
            page: Value::Null,
            last_id: 0,
            mistakes: Vec::new(),
            accepts: false,
            questions: 0,
            _profile: profile,
        }
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let mut response = self.ask(method, &parameters).expect("chromium answers");
        // A page that is being unloaded does not respond.
        let is_left = response["error"]["message"] == "Inspected target navigated or closed";
        assert!(
            response["error"].is_null() || is_left,
            "{method} {parameters}: {response}"
        );
        response["result"].take()
    }

    /// Returns the ID of the command; `None` if the browser has ended.
    fn send(&mut self, method: &str, parameters: &Value) -> Option<u64> {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method, "params": parameters });
        if !self.page.is_null() {
            command["sessionId"] = self.page.clone();
        }
        let sent = self.commands.write_all(format!("{command}\0").as_bytes());
        sent.ok().map(|()| self.last_id)
    }

    /// `None`: the browser has ended.
    fn ask(&mut self, method: &str, parameters: &Value) -> Option<Value> {
        let id = self.send(method, parameters)?;
        loop {
            let message = self.messages.recv_timeout(TIMEOUT).ok()?;
            if message["id"] == id {
                return Some(message);
            }
            if message["method"] == "Page.javascriptDialogOpening" {
                self.questions += 1;
                self.send(
                    "Page.handleJavaScriptDialog",
                    &json!({ "accept": self.accepts }),
                )?;
            }
            self.note(&message["method"], &message["params"]);
        }
    }

    fn note(&mut self, event: &Value, details: &Value) {
        let is_mistake = match event.as_str() {
            Some("Runtime.exceptionThrown") => true,
            // Requests that fail are also logged, and some are meant to.
            Some("Log.entryAdded") => details["entry"]["source"] == "security",
            _ => false,
        };
        if is_mistake {
            self.mistakes.push(details.to_string());
        }
    }

    /// Sets the size of the window, and whether the user prefers `light` or `dark`.
    pub fn looks(&mut self, width: u32, height: u32, scheme: &str) {
        let size = json!({
            "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false,
        });
        self.call("Emulation.setDeviceMetricsOverride", size);
        let scheme = json!({ "name": "prefers-color-scheme", "value": scheme });
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": [scheme] }),
        );
    }

    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
    }

    /// The value of a script.
    pub fn evaluate(&mut self, script: &str) -> Value {
        let parameters = json!({
            "expression": script, "awaitPromise": true, "returnByValue": true,
        });
        let mut result = self.call("Runtime.evaluate", parameters);
        let thrown = &result["exceptionDetails"];
        assert!(thrown.is_null(), "{script}: {thrown}");
        result["result"]["value"].take()
    }

    /// Waits until a script has a value that is true.
    pub fn until(&mut self, script: &str) {
        let began = Instant::now();
        while self.evaluate(&format!("!!({script})")) != true {
            if began.elapsed() > TIMEOUT {
                let shown = self.evaluate("document.body?.innerText");
                panic!(
                    "never true: {script}\n{}",
                    shown.as_str().unwrap_or_default()
                );
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Waits until the page shows a text.
    pub fn shows(&mut self, text: &str) {
        self.until(&format!(
            "document.body?.innerText.includes({})",
            json!(text)
        ));
    }

    /// Checks that the page does not show a text once it has drawn what it has received.
    pub fn never_shows(&mut self, text: &str) {
        let shown =
            "new Promise(resume => setTimeout(resume, 300)).then(() => document.body.innerText)";
        let shown = self.evaluate(shown);
        assert!(!shown.as_str().expect("text").contains(text), "{shown}");
    }

    /// Waits until the page has asked exactly this many questions so far.
    pub fn await_questions(&mut self, count: usize) {
        let began = Instant::now();
        while self.questions < count && began.elapsed() < TIMEOUT {
            std::thread::sleep(PAUSE);
            self.evaluate("1");
        }
        assert_eq!(self.questions, count);
    }

    /// Applies a fault of [`NETWORK`] to the requests with this name; an empty one ends it.
    pub fn disturb(&mut self, name: &str, fault: &str) {
        self.evaluate(&format!("network.faults.{name} = '{fault}'"));
    }

    pub fn requests(&mut self, name: &str) -> u64 {
        let count = self.evaluate(&format!("network.sent.{name}"));
        count.as_u64().unwrap_or(0)
    }

    /// Clicks on what has this text, once it is there.
    pub fn click(&mut self, text: &str) {
        let found = format!(
            "[...document.querySelectorAll('a, button, [role=treeitem]')]\
             .find(it => !it.disabled && it.innerText.trim().startsWith({}))",
            json!(text)
        );
        self.until(&found);
        self.evaluate(&format!("{found}.click()"));
    }

    /// Replaces the content of a field, as typed.
    pub fn fill(&mut self, selector: &str, text: &str) {
        let field = format!("document.querySelector({})", json!(selector));
        self.until(&field);
        self.evaluate(&format!("{field}.focus(); {field}.select()"));
        self.type_text(text);
    }

    /// Replaces the selection.
    pub fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({ "text": text }));
    }

    pub fn press_enter(&mut self, with_control: bool) {
        for kind in ["keyDown", "keyUp"] {
            let key = json!({
                "type": kind, "key": "Enter", "windowsVirtualKeyCode": 13,
                "text": if with_control { "" } else { "\r" }, "modifiers": if with_control { 2 } else { 0 },
            });
            self.call("Input.dispatchKeyEvent", key);
        }
    }

    /// Saves a screenshot of the page if the variable `PICTURES` names a directory.
    pub fn picture(&mut self, name: &str) {
        let Some(directory) = std::env::var_os("PICTURES") else {
            return;
        };
        // Curves are drawn, and colours fade, within this time.
        std::thread::sleep(Duration::from_millis(700));
        let picture = self.call("Page.captureScreenshot", json!({ "format": "png" }));
        let picture = STANDARD.decode(picture["data"].as_str().unwrap_or_default());
        let file = Path::new(&directory).join(format!("{name}.png"));
        std::fs::write(file, picture.expect("base64")).expect("picture");
    }

    /// Screenshots of every appearance of a page.
    pub fn pictures(&mut self, name: &str) {
        for scheme in ["light", "dark"] {
            for (width, height, size) in [(1280, 900, "wide"), (390, 844, "narrow")] {
                self.looks(width, height, scheme);
                self.picture(&format!("{name}-{scheme}-{size}"));
            }
        }
        self.looks(1280, 900, "light");
    }

    /// Checks that no script has failed, and that the page's policy had nothing to block.
    pub fn finish(mut self) {
        self.evaluate("1");
        assert!(self.mistakes.is_empty(), "{}", self.mistakes.join("\n"));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
