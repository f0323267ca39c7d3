//! Headless Chromium, driven through ChromeDriver (W3C WebDriver).

use crate::harness::http::Connection;
use crate::harness::process::{WAIT_TIMEOUT, wait_for};
use crate::harness::slots::{Slot, Slots};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_testkit::find_executable;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use tempfile::TempDir;

/// Most of these restrict Chromium to loopback addresses.
const CHROMIUM_FLAGS: [&str; 10] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*, EXCLUDE localhost",
    // The toolbar is made of web pages, which cost twice the CPU of the rest of a start.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,InitialWebUI,WebUIReloadButton,PreloadTopChromeWebUI",
];

/// With more on two cores, waits run into their time limits.
static BROWSERS: Slots = Slots::new(3);

/// A headless Chromium session. The browser and its driver are killed when this is dropped.
pub(crate) struct Browser {
    driver: Child,
    /// The address on which the driver listens.
    address: String,
    /// The path of the WebDriver session.
    session: String,
    /// The handle of the window to which commands go.
    window: RefCell<Value>,
    dir: TempDir,
    _slot: Slot,
}

/// One browser window.
pub(crate) struct Page<'a> {
    browser: &'a Browser,
    /// The WebDriver handle of the window.
    handle: Value,
}

impl Browser {
    /// Returns `None` if Chromium or ChromeDriver is not installed, in which case the test is skipped.
    pub(crate) fn start() -> Option<Self> {
        let chromium = find_executable("chromium")?;
        let mut driver = Command::new(find_executable("chromedriver")?);
        let _slot = BROWSERS.acquire();
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        driver.arg("--port=0").env("HOME", dir.path()).env("TMPDIR", dir.path()).stdout(File::create(&log).unwrap());
        let driver = driver.process_group(0).spawn().unwrap();
        let mut browser =
            Self { driver, address: String::new(), session: String::new(), window: RefCell::default(), dir, _slot };
        browser.address = wait_for("ChromeDriver", || {
            let log = fs::read_to_string(&log).unwrap();
            let port = log.split_once("successfully on port ").and_then(|(_, rest)| rest.split_once('.'));
            port.map(|(port, _)| format!("127.0.0.1:{port}")).ok_or(log)
        });
        let profile = format!("--user-data-dir={}/profile", browser.dir.path().display());
        let mut args = [&CHROMIUM_FLAGS[..], &[profile.as_str()]].concat();
        if geteuid().is_root() {
            args.push("--no-sandbox");
        }
        // The certificates of the tests' proxies come from throwaway authorities.
        let options = json!({"acceptInsecureCerts": true, "timeouts": {"script": WAIT_TIMEOUT.as_millis() as u64}, "goog:chromeOptions": {"binary": chromium, "args": args}});
        let session = browser.post("session", &json!({"capabilities": {"alwaysMatch": options}}));
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        Some(browser)
    }

    /// Opens `url` in a new window.
    pub(crate) fn open(&self, url: &str) -> Page<'_> {
        let page = Page { browser: self, handle: self.post("window/new", &json!({"type": "window"}))["handle"].take() };
        page.post("url", &json!({"url": url}));
        page
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        self.try_post(path, body).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Sends a WebDriver command and returns the `value` of its response.
    fn try_post(&self, path: &str, body: &Value) -> Result<Value, String> {
        let mut connection = Connection::tcp_with_timeout(&self.address, WAIT_TIMEOUT).unwrap();
        let response = connection.call("POST", &format!("{}/{path}", self.session), &[], body.to_string().as_bytes());
        let mut reply = response.unwrap().json().unwrap();
        if reply["value"]["error"].is_null() { Ok(reply["value"].take()) } else { Err(format!("{path}: {reply}")) }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        drop(self.driver.wait());
    }
}

impl Page<'_> {
    /// Types `text` into a field. A newline presses the Enter key.
    pub(crate) fn type_into(&self, selector: &str, text: &str) {
        let found = self.post("element", &json!({"using": "css selector", "value": selector}));
        let element = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        self.post(&format!("element/{element}/value"), &json!({"text": text}));
    }

    /// Waits until the elements that match `selector` have exactly the expected texts.
    pub(crate) fn wait_texts(&self, selector: &str, expected: &[&str]) {
        let script = "return [...document.querySelectorAll(arguments[0])].map((each) => each.textContent)";
        wait_for(&format!("{expected:?} in {selector}"), || {
            let texts = self.post("execute/sync", &json!({"script": script, "args": [selector]}));
            if texts == json!(expected) { Ok(()) } else { Err(texts.to_string()) }
        });
    }

    /// Waits for an element that matches `selector` and has the given text, then clicks it.
    pub(crate) fn click(&self, selector: &str, text: &str) {
        let script = "return [...document.querySelectorAll(arguments[0])].find((e) => e.textContent === arguments[1])";
        wait_for(&format!("'{text}' in {selector}"), || {
            let found = self.post("execute/sync", &json!({"script": script, "args": [selector, text]}));
            let element = found.as_object().and_then(|found| found.values().next()?.as_str());
            self.browser.try_post(&format!("element/{}/click", element.ok_or_else(|| self.text())?), &json!({}))
        });
    }

    /// Navigates to a URL fragment and waits until the page has rendered.
    pub(crate) fn navigate(&self, fragment: &str) {
        let frame = "new Promise((done) => requestAnimationFrame(() => setTimeout(done)))";
        self.run(&format!("location.hash = {}; return {frame}.then(() => {frame})", json!(fragment)));
    }

    /// Runs `script` as the body of a JavaScript function and awaits its result.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.post("execute/sync", &json!({"script": script, "args": []}))
    }

    /// Waits until `script` returns `true`.
    pub(crate) fn wait_script(&self, script: &str) {
        wait_for(script, || if self.run(script) == true { Ok(()) } else { Err(self.text()) });
    }

    /// Emulates a system colour scheme and a viewport width in pixels.
    pub(crate) fn emulate(&self, theme: &str, width: u32) {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        let screen = json!({"width": width, "height": 1000, "deviceScaleFactor": 1, "mobile": false});
        for (command, params) in [("setEmulatedMedia", media), ("setDeviceMetricsOverride", screen)] {
            self.post("goog/cdp/execute", &json!({"cmd": format!("Emulation.{command}"), "params": params}));
        }
    }

    /// Captures the whole page as a PNG image.
    pub(crate) fn screenshot(&self) -> Vec<u8> {
        let command = json!({"cmd": "Page.captureScreenshot", "params": {"captureBeyondViewport": true}});
        BASE64_STANDARD.decode(self.post("goog/cdp/execute", &command)["data"].as_str().unwrap()).unwrap()
    }

    /// Returns the page's visible text, for error messages.
    fn text(&self) -> String {
        self.run("return document.body.innerText").to_string()
    }

    /// Switches to this window, then sends a WebDriver command.
    fn post(&self, path: &str, body: &Value) -> Value {
        if self.browser.window.replace(self.handle.clone()) != self.handle {
            self.browser.post("window", &json!({"handle": self.handle}));
        }
        self.browser.post(path, body)
    }
}
