//! The console's charts in a real browser, with real IO on one of two volumes.
//!
//! `PFLEX_PICTURES=DIR` saves screenshots.

use serde_json::{Value, json};

use crate::kit::{
    Cluster,
    browser::Browser,
    io::{eventually, under_io},
};

/// Returns the status and the body of the history API's response for an object.
fn history(browser: &Browser, object: &str) -> (Value, Value) {
    let fetch = "return fetch(`/api/v1/history?range_s=900&object=${encodeURIComponent(arguments[0])}`)
        .then(async answer => [answer.status, await answer.json()])";
    let mut answer = browser.script(fetch, &[object]);
    (answer[0].take(), answer[1].take())
}

/// Counts the samples of an object in which a metric is above zero.
fn positive(browser: &Browser, object: &str, metric: &str) -> usize {
    let points = history(browser, object).1["points"].as_array().cloned().unwrap_or_default();
    points.iter().filter(|point| point[metric].as_f64().is_some_and(|value| value > 0.0)).count()
}

fn count(browser: &Browser, selector: &str) -> Value {
    browser.script("return document.querySelectorAll(arguments[0]).length", &[selector])
}

fn readout(browser: &Browser) -> String {
    let text = browser.script("return document.querySelector('.readout')?.innerText ?? ''", &[]);
    text.as_str().expect("text").to_owned()
}

fn press(browser: &Browser, key: &str) {
    let press = "const plot = document.querySelector('.plot'); plot.focus();
        plot.dispatchEvent(new KeyboardEvent('keydown', {key: arguments[0], bubbles: true}))";
    browser.script(press, &[key]);
}

fn save_screenshots(browser: &Browser, name: &str) {
    let Ok(dir) = std::env::var("PFLEX_PICTURES") else { return };
    for theme in ["light", "dark"] {
        std::fs::write(format!("{dir}/charts-{name}-{theme}.png"), browser.screenshot(theme)).expect("it is saved");
    }
}

fn check_readout(browser: &Browser) {
    // A click lands in the middle of the chart, before the cluster existed.
    browser.click(".plot");
    assert!(readout(browser).contains("no data"), "{}", readout(browser));
    press(browser, "Home");
    assert!(readout(browser).contains("▼ volume demo"), "{}", readout(browser));
    press(browser, "End");
    let before = readout(browser);
    assert!(before.contains("read ") && before.contains("write ") && before.contains("/s"), "{before}");
    browser.script("document.querySelector('.plot').classList.add('old')", &[]);
    browser.wait_for_element(".chart:first-child .plot:not(.old):focus .readout");
    assert_eq!(readout(browser), before, "the read-out survives a live update");
    browser.assert_accessible();
    save_screenshots(browser, "volume");
    press(browser, "Escape");
    assert_eq!(readout(browser), "");

    browser.resize(Some(375));
    let touch = "const dot = document.querySelector('.plot .line-0 circle:last-child');
        const init = {pointerType: 'touch', clientX: dot.getBoundingClientRect().x + 2, bubbles: true};
        dot.closest('.plot').dispatchEvent(new PointerEvent('pointerdown', init))";
    browser.script(touch, &[]);
    assert!(readout(browser).contains("write "), "{}", readout(browser));
    let cut_off = "return [...document.querySelectorAll('.plot text, .readout')].filter(one => {
        const [box, chart] = [one, one.closest('.chart')].map(it => it.getBoundingClientRect());
        return box.left < chart.left - 8 || box.right > chart.right + 8; }).map(one => one.textContent)";
    assert_eq!(browser.script(cut_off, &[]), json!([]));
    save_screenshots(browser, "phone");
    browser.resize(None);
}

#[test]
fn each_object_has_its_own_charts() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, "volume create idle --size 64MiB");
    let output = cluster.run("up --mgmt -o json --dir", &[&cluster.dir().display().to_string()]);
    let up: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let browser = Browser::start();
    let url = format!("http://{}", cluster.at(5000));
    browser.open(up["console"].as_str().expect("`up` started a console"));

    let busy = [
        ("cluster", "/", 4),
        ("pool default", "/pools/default", 4),
        ("sds sds1", "/servers/sds1", 4),
        ("device 1", "/devices/1", 4),
        ("sdc sdc1", "/clients/sdc1", 3),
        ("volume demo", "/volumes/demo", 4),
    ];
    under_io(&cluster, || {
        for (object, _, charts) in busy {
            for metric in &["writes_per_second", "read_bytes_per_second", "latency_p99_us", "used_bytes"][..charts] {
                eventually(&format!("{object} has {metric}"), || {
                    (positive(&browser, object, metric) > 0).then_some(())
                });
            }
        }
    });
    for (_, path, charts) in busy {
        browser.open(&format!("{url}{path}"));
        assert_eq!(count(&browser, ".chart:has(.line-0 circle):not(:has(.note))"), charts, "{path}");
    }
    check_readout(&browser);

    browser.open(&format!("{url}/volumes/idle"));
    browser.click(".ranges a[href*='24h']");
    browser.wait_for_element(".ranges a[aria-current][href*='24h']");
    browser.wait_for("No IO in this period");
    assert_eq!(count(&browser, ".plot .note"), 3);
    browser.assert_accessible();
    save_screenshots(&browser, "idle");

    cluster.expect(0, "volume rename demo renamed");
    cluster.expect(0, "volume create demo --size 64MiB");
    assert!(positive(&browser, "volume renamed", "writes_per_second") > 0);
    assert_eq!(positive(&browser, "volume demo", "writes_per_second"), 0);
    let objects = ["volume demo", "volume absent", "sds absent", "volume ", "disk 1", ""];
    assert_eq!(objects.map(|object| history(&browser, object).0), [200, 404, 404, 400, 400, 400]);
}
