//! Headless Chromium, driven through ChromeDriver (W3C WebDriver).

use crate::harness::process::wait_for;
use longshore_testkit::program;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use tempfile::TempDir;

/// With these, Chromium contacts nothing but loopback addresses.
const FLAGS: [&str; 9] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
];

pub(crate) struct Browser {
    driver: Child,
    url: String,
    dir: TempDir,
}

pub(crate) struct Page<'a> {
    browser: &'a Browser,
    handle: Value,
}

impl Browser {
    /// `None` skips the test.
    pub(crate) fn start() -> Option<Self> {
        let (chromium, mut driver) = (program("chromium")?, Command::new(program("chromedriver")?));
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        driver.arg("--port=0").env("HOME", dir.path()).env("TMPDIR", dir.path()).stdout(File::create(&log).unwrap());
        let mut browser = Self { driver: driver.process_group(0).spawn().unwrap(), url: String::new(), dir };
        browser.url = wait_for("ChromeDriver", || {
            let log = fs::read_to_string(&log).unwrap();
            let port = log.split_once("successfully on port ").and_then(|(_, rest)| rest.split_once('.'));
            port.map(|(port, _)| format!("http://127.0.0.1:{port}")).ok_or(log)
        });
        let profile = format!("--user-data-dir={}/profile", browser.dir.path().display());
        let mut args = [&FLAGS[..], &[profile.as_str()]].concat();
        args.extend(geteuid().is_root().then_some("--no-sandbox"));
        let options = json!({"goog:chromeOptions": {"binary": chromium, "args": args}});
        let session = browser.post("session", &json!({"capabilities": {"alwaysMatch": options}}));
        browser.url += &format!("/session/{}", session["sessionId"].as_str().unwrap());
        Some(browser)
    }

    pub(crate) fn open(&self, url: &str) -> Page<'_> {
        let page = Page { browser: self, handle: self.post("window/new", &json!({"type": "window"}))["handle"].take() };
        page.post("url", &json!({"url": url}));
        page
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        let (url, body) = (format!("{}/{path}", self.url), body.to_string());
        let output = Command::new("curl").args(["-sS", "--noproxy", "*", "-m", "120", "-d", &body, &url]).output();
        let output = output.unwrap();
        let mut reply: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{path}: {output:?}"));
        assert!(reply["value"]["error"].is_null(), "{path}: {reply}");
        reply["value"].take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        drop(self.driver.wait());
    }
}

impl Page<'_> {
    /// Types into a field. A newline is the Enter key.
    pub(crate) fn type_into(&self, selector: &str, text: &str) {
        let found = self.post("element", &json!({"using": "css selector", "value": selector}));
        let element = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        self.post(&format!("element/{element}/value"), &json!({"text": text}));
    }

    /// Waits until the elements that match have exactly these texts.
    pub(crate) fn wait_texts(&self, selector: &str, expected: &[&str]) {
        let script = "return [...document.querySelectorAll(arguments[0])].map((each) => each.textContent)";
        wait_for(&format!("{expected:?} in {selector}"), || {
            let texts = self.post("execute/sync", &json!({"script": script, "args": [selector]}));
            if texts == json!(expected) { Ok(()) } else { Err(texts.to_string()) }
        });
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        self.browser.post("window", &json!({"handle": self.handle}));
        self.browser.post(path, body)
    }
}
