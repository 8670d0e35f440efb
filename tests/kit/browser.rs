//! A headless browser, driven through WebDriver.

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use serde_json::{Value, json};

/// How long a browser test waits for a web console page to show the expected content.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Browser {
    driver: Child,
    session: String,
    _profile: tempfile::TempDir,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Close the browser, which killing its driver would leave running.
        drop(ureq::delete(&self.session).call());
        drop(self.driver.kill());
        drop(self.driver.wait());
    }
}

impl Browser {
    /// Starts a headless browser for a test. Requires Debian's `chromium` and `chromium-driver`.
    pub(crate) fn start() -> Self {
        let ports = pflex_testing::Ports::consecutive(1);
        let port = ports.base();
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={port}")).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let profile = tempfile::tempdir().expect("a temporary directory");
        let directory = format!("--user-data-dir={}", profile.path().display());
        // Build the `Browser` right after spawning chromedriver, so that a later panic drops it and kills the driver.
        let driver = command.spawn().expect("chromedriver runs; scripts/build/setup.sh installs it");
        let mut browser = Self { driver, session: String::new(), _profile: profile };
        // Chromium's sandbox does not work as root, which tests in containers run as. Only our own pages are loaded.
        let flags = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
            "--hide-scrollbars",
            "--window-size=1280,900",
            &directory,
        ];
        let options = json!({"args": flags});
        let wanted = json!({"capabilities": {"alwaysMatch": {"browserName": "chrome", "goog:chromeOptions": options}}});
        let url = format!("http://127.0.0.1:{port}/session");
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Ok(answer) = post(&url, &wanted) {
                let id = answer["sessionId"].as_str().expect("a session has an id");
                browser.session = format!("{url}/{id}");
                return browser;
            }
            assert!(Instant::now() < deadline, "chromedriver did not create a session");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn open(&self, url: &str) {
        self.send_command("url", &json!({"url": url}));
    }

    /// Runs JavaScript in the test browser's current page and returns its result.
    pub(crate) fn script(&self, script: &str, arguments: &[&str]) -> Value {
        self.send_command("execute/sync", &json!({"script": script, "args": arguments}))
    }

    /// Waits until the test browser's page shows this text, and returns how long that took.
    pub(crate) fn wait_for(&self, text: &str) -> Duration {
        self.wait(&format!("“{text}”"), "return document.body.innerText.includes(arguments[0])", text)
    }

    pub(crate) fn wait_until_gone(&self, text: &str) -> Duration {
        self.wait(&format!("the end of “{text}”"), "return !document.body.innerText.includes(arguments[0])", text)
    }

    /// Waits until an element of the test browser's page matches this CSS selector.
    pub(crate) fn wait_for_element(&self, selector: &str) {
        self.wait(selector, "return document.querySelector(arguments[0]) !== null", selector);
    }

    fn wait(&self, what: &str, script: &str, argument: &str) -> Duration {
        let began = Instant::now();
        while self.script(script, &[argument]) != true {
            if began.elapsed() > TIMEOUT {
                panic!("waited for {what}; the page says: {}", self.script("return document.body.innerText", &[]));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        began.elapsed()
    }

    /// Types into a field of the web console's form for `action`, or selects an option there.
    pub(crate) fn fill(&self, action: &str, field: &str, text: &str) {
        let element = self.find(&format!("#do-{action} [name={field}]"));
        self.send_command(&format!("element/{element}/value"), &json!({"text": text}));
    }

    /// Replaces the text in a field of the form for `action`.
    pub(crate) fn retype(&self, action: &str, field: &str, text: &str) {
        let element = self.find(&format!("#do-{action} [name={field}]"));
        self.send_command(&format!("element/{element}/clear"), &json!({}));
        self.fill(action, field, text);
    }

    /// Returns the value in a field of the form for `action`.
    pub(crate) fn value(&self, action: &str, field: &str) -> Value {
        self.script("return document.querySelector(arguments[0]).value", &[&format!("#do-{action} [name={field}]")])
    }

    pub(crate) fn click(&self, selector: &str) {
        let began = Instant::now();
        while let Err(why) = post(&format!("{}/element/{}/click", self.session, self.find(selector)), &json!({})) {
            // A live update may replace the element between finding and clicking it.
            assert!(why.contains("stale element reference") && began.elapsed() < TIMEOUT, "click {selector}: {why}");
        }
    }

    /// Sets the test browser's viewport width in pixels. `None` restores the initial width.
    pub(crate) fn resize(&self, width: Option<u32>) {
        let (command, size) = match width {
            Some(width) => {
                let size = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
                ("Emulation.setDeviceMetricsOverride", size)
            }
            None => ("Emulation.clearDeviceMetricsOverride", json!({})),
        };
        self.send_command("goog/cdp/execute", &json!({"cmd": command, "params": size}));
    }

    /// Sets the test browser's preferred color scheme, `light` or `dark`.
    pub(crate) fn set_theme(&self, theme: &str) {
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        self.send_command("goog/cdp/execute", &json!({"cmd": "Emulation.setEmulatedMedia", "params": features}));
    }

    /// Sets the test browser's time zone by its IANA name. An empty name restores the host's.
    pub(crate) fn set_time_zone(&self, zone: &str) {
        let command = json!({"cmd": "Emulation.setTimezoneOverride", "params": {"timezoneId": zone}});
        self.send_command("goog/cdp/execute", &command);
    }

    /// Returns the page's accessibility violations, one line each, for the rules with this tag (empty for all).
    /// axe-core must be loaded in the page.
    pub(crate) fn violations(&self, tag: &str) -> Vec<String> {
        let run_axe = "const rules = arguments[0] ? {runOnly: [arguments[0]]} : {};
            return axe.run(document, {...rules, resultTypes: ['violations']}).then(found => found.violations.flatMap(
            rule => rule.nodes.map(node => `${rule.id}: ${node.target.join(' ')}: ${node.failureSummary}`)))";
        let found = self.script(run_axe, &[tag]);
        let found = found.as_array().expect("axe-core returns a list").iter();
        found.map(|line| line.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    /// Returns a PNG screenshot of the whole page in this theme.
    pub(crate) fn screenshot(&self, theme: &str) -> Vec<u8> {
        self.set_theme(theme);
        let params = json!({"format": "png", "captureBeyondViewport": true});
        let answer = self.send_command("goog/cdp/execute", &json!({"cmd": "Page.captureScreenshot", "params": params}));
        from_base64(answer["data"].as_str().expect("a screenshot"))
    }

    fn find(&self, selector: &str) -> String {
        let found = self.send_command("element", &json!({"using": "css selector", "value": selector}));
        let id = found.as_object().and_then(|object| object.values().next()).and_then(Value::as_str);
        id.expect("an element has an id").to_owned()
    }

    fn send_command(&self, command: &str, body: &Value) -> Value {
        post(&format!("{}/{command}", self.session), body).unwrap_or_else(|why| panic!("{command} {body}: {why}"))
    }
}

fn post(url: &str, body: &Value) -> Result<Value, String> {
    let agent = ureq::Agent::from(ureq::Agent::config_builder().http_status_as_error(false).build());
    let answer = agent.post(url).content_type("application/json").send(body.to_string());
    let mut answer = answer.map_err(|error| error.to_string())?;
    let text = answer.body_mut().with_config().limit(1 << 28).read_to_string().map_err(|error| error.to_string())?;
    let mut value: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    if answer.status().is_success() { Ok(value["value"].take()) } else { Err(text) }
}

/// Decodes base64, in which WebDriver sends screenshots.
fn from_base64(text: &str) -> Vec<u8> {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut bytes = Vec::new();
    let mut bits = 0_u32;
    let mut have = 0;
    for digit in text.bytes().filter_map(|letter| DIGITS.iter().position(|digit| *digit == letter)) {
        bits = bits << 6 | digit as u32;
        have += 6;
        if have >= 8 {
            have -= 8;
            bytes.push((bits >> have) as u8);
        }
    }
    bytes
}
