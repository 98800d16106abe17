//! Headless Chromium, driven by `chromedriver` from the search path.

use std::fmt;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use arpanet_testkit_base::waiting::block_until;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const TIMEOUT: Duration = Duration::from_secs(60);
/// WebDriver's code for the enter key.
pub const ENTER: char = '\u{e007}';
/// WebDriver's code for the tab key.
pub const TAB: char = '\u{e004}';

/// Kills the driver and its browser when it is dropped.
#[derive(Debug)]
struct Driver(Child);

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}

/// A browser with one window. Its methods panic on errors.
#[derive(Debug)]
pub struct Browser {
    session: String,
    http: reqwest::Client,
    runtime: Runtime,
    _driver: Driver,
    _files: TempDir,
}

impl Browser {
    /// Starts the driver and the browser.
    pub fn start() -> Self {
        let files = tempfile::tempdir().unwrap();
        let mut command = Command::new("chromedriver");
        command
            .arg("--port=0")
            .env("TMPDIR", files.path())
            .env("HOME", files.path());
        let driver = command.process_group(0).stdout(Stdio::piped()).spawn();
        let mut driver = Driver(driver.expect("chromedriver on the path"));
        let mut output = BufReader::new(driver.0.stdout.take().unwrap());
        let port = (&mut output).lines().find_map(|line| {
            let line = line.unwrap();
            line.split_once("successfully on port ")?
                .1
                .trim_end_matches('.')
                .parse::<u16>()
                .ok()
        });
        let port = port.expect("chromedriver prints its port");
        thread::spawn(move || io::copy(&mut output, &mut io::sink()));
        let mut browser = Self {
            session: format!("http://127.0.0.1:{port}/session"),
            http: arpanet_util::http::client_builder()
                .no_proxy()
                .build()
                .unwrap(),
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap(),
            _driver: driver,
            _files: files,
        };
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-component-update",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            "--window-size=1280,900",
        ];
        // Chromium's sandbox does not work for root.
        args.extend(geteuid().is_root().then_some("--no-sandbox"));
        let options = json!({"goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "SEVERE"}});
        let session = browser.post("", json!({"capabilities": {"alwaysMatch": options}}));
        browser.session += &format!("/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    /// Sends a WebDriver command of this session, and returns its value.
    #[track_caller]
    pub fn post(&self, path: &str, body: Value) -> Value {
        let request = self.http.post(format!("{}{path}", self.session));
        let send = async {
            request
                .json(&body)
                .timeout(2 * TIMEOUT)
                .send()
                .await?
                .json::<Value>()
                .await
        };
        let value = self.runtime.block_on(send).unwrap()["value"].take();
        assert!(
            value["error"].is_null(),
            "{path} {body}: {}",
            value["message"]
        );
        value
    }

    /// Loads a page.
    pub fn open(&self, url: &str) {
        self.post("/url", json!({"url": url}));
    }

    /// Opens another path of the same server, with a reload.
    pub fn visit(&self, path: &str) {
        self.open(&format!(
            "{}{path}",
            self.evaluate("location.origin").as_str().unwrap()
        ));
    }

    /// Returns the value of a JavaScript expression, which can be a promise.
    #[track_caller]
    pub fn evaluate(&self, expression: &str) -> Value {
        self.post(
            "/execute/sync",
            json!({"script": format!("return {expression}"), "args": []}),
        )
    }

    /// Returns the visible text of all elements that match a CSS selector, with single spaces.
    pub fn text(&self, selector: &str) -> String {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        let text = self.evaluate(&format!("{all}.map(it => it.innerText).join(' ')"));
        Vec::from_iter(text.as_str().unwrap().split_whitespace()).join(" ")
    }

    /// Waits until the elements that match a selector contain all these texts.
    #[track_caller]
    pub fn expect(&self, selector: &str, parts: &[&str]) {
        self.wait(&format!("{parts:?} in {selector}"), || {
            let text = self.text(selector);
            parts.iter().all(|part| text.contains(part))
        });
    }

    /// Waits until this number of elements match a selector.
    #[track_caller]
    pub fn expect_count(&self, selector: &str, count: usize) {
        let expression = format!("document.querySelectorAll({}).length", json!(selector));
        self.wait(&format!("{count} of {selector}"), || {
            self.evaluate(&expression) == count
        });
    }

    #[track_caller]
    fn wait(&self, description: &str, mut is_done: impl FnMut() -> bool) {
        let failure = fmt::from_fn(|f| {
            let (page, errors) = (self.text("body"), self.errors());
            write!(f, "expected {description}:\n{page:.4000}\n{errors:?}")
        });
        block_until(&failure, TIMEOUT, &mut is_done);
    }

    /// Clicks the first element that matches a selector, with the mouse.
    #[track_caller]
    pub fn click(&self, selector: &str) {
        let element = self.post(
            "/element",
            json!({"using": "css selector", "value": selector}),
        );
        let id = element.as_object().unwrap().values().next().unwrap();
        self.post(
            &format!("/element/{}/click", id.as_str().unwrap()),
            json!({}),
        );
    }

    /// Presses a key for each character.
    pub fn press(&self, keys: &str) {
        let press = |key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let actions = Vec::from_iter(keys.chars().flat_map(press));
        self.post(
            "/actions",
            json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]}),
        );
    }

    /// Sends a command of the DevTools protocol.
    pub fn devtools(&self, command: &str, parameters: Value) {
        self.post(
            "/goog/cdp/execute",
            json!({"cmd": command, "params": parameters}),
        );
    }

    /// Returns the exceptions and the violations of the security policy since the last call. Failed requests are not among them.
    pub fn errors(&self) -> Vec<Value> {
        let log = self.post("/se/log", json!({"type": "browser"}));
        let entries = log.as_array().unwrap().iter();
        entries
            .filter(|it| it["source"] != "network")
            .cloned()
            .collect()
    }
}

impl Drop for Browser {
    /// Makes each test fail after an error of the page.
    fn drop(&mut self) {
        if !thread::panicking() {
            assert_eq!(self.errors(), [Value::Null; 0]);
            let _ = self
                .runtime
                .block_on(async { self.http.delete(&self.session).send().await });
        }
    }
}
