//! Checks that the windows of the dashboards' and alerts' queries hold enough samples at the default export interval.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::env_settings::Settings;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
/// The scrape interval that Grafana assumes unless the data source or the query names another.
const GRAFANA_INTERVAL: &str = "15s";

fn export_interval() -> u64 {
    Settings::read(&|_| None).metrics_interval.as_secs()
}

fn seconds(duration: &str) -> u64 {
    let part = |part: &str| {
        let (number, unit) = part.split_at(part.len() - 1);
        let (_, factor) = [("s", 1), ("m", 60), ("h", 3_600)].into_iter().find(|it| it.0 == unit).expect(duration);
        number.parse::<u64>().expect(duration) * factor
    };
    duration.replace("000ms", "s").split_inclusive(char::is_alphabetic).map(part).sum()
}

/// Returns whether a PromQL expression has a window that one late sample would leave without a result. A rate needs two
/// samples, other functions one. In `f(x[W]) or f(x[W] offset D)`, the two windows together reach back W + D.
fn has_short_window(expr: &str) -> bool {
    let needed = if expr.contains("rate(") || expr.contains("increase(") { 3 } else { 2 };
    let windows: Vec<_> = expr.split('[').skip(1).map(|rest| rest.split_once(']').expect(expr)).collect();
    let offset = |at: usize| Some(seconds(windows.get(at)?.1.strip_prefix(" offset ")?.split_once(')')?.0));
    let offset_of_pair = |first: usize| windows[first].1.starts_with(") or ").then(|| offset(first + 1)).flatten();
    windows.iter().enumerate().any(|(at, (window, _))| {
        let paired = offset_of_pair(at).or_else(|| offset_of_pair(at.checked_sub(1)?));
        seconds(window) + paired.unwrap_or(0) < needed * export_interval()
    })
}

/// Returns a query's expression with Grafana's shortest `$__rate_interval`: max(step + interval, 4 x interval), with a
/// step of one interval. The query's min step replaces the data source's interval; the panel's min interval does not.
fn interpolate(dashboard: &Value, query: &Value) -> String {
    let default = |name: &str| {
        let variable = list(&dashboard["templating"]["list"]).find(|variable| variable["name"] == name);
        variable.and_then(|variable| variable["current"]["value"].as_str())
    };
    let interval = query["interval"].as_str().unwrap_or(GRAFANA_INTERVAL);
    let interval = interval.strip_prefix('$').map_or(Some(interval), default).expect("the variable has a default");
    let expr = query["expr"].as_str().unwrap().replace("$__rate_interval", &format!("{}s", 4 * seconds(interval)));
    expr.replace("${sample_interval}", default("sample_interval").unwrap_or("undefined"))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the titles of the panels and annotations that would be empty or have gaps.
fn too_short(dashboard: &Value) -> Vec<&str> {
    let is_short = |query: &Value| has_short_window(&interpolate(dashboard, query));
    let panels = list(&dashboard["panels"]).filter(|panel| list(&panel["targets"]).any(is_short));
    let annotations = list(&dashboard["annotations"]["list"]).filter(|annotation| is_short(annotation));
    let titles = panels.map(|panel| &panel["title"]).chain(annotations.map(|annotation| &annotation["name"]));
    titles.map(|title| title.as_str().unwrap()).collect()
}

#[test]
fn every_panel_has_enough_samples_at_the_default_export_interval() {
    let mut checked = 0;
    let mut empty = Vec::new();
    for file in fs::read_dir(Path::new(DEPLOY).join("grafana")).unwrap().map(|entry| entry.unwrap().path()) {
        if file.extension().is_some_and(|extension| extension == "json") {
            let dashboard: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            checked += list(&dashboard["panels"]).count();
            empty.extend(too_short(&dashboard).into_iter().map(str::to_owned));
        }
    }
    assert!(checked > 0 && empty.is_empty(), "{} of {checked} panels have too short a window: {empty:?}", empty.len());
}

#[test]
fn every_alert_has_enough_samples_at_the_default_export_interval() {
    let rules = fs::read_to_string(Path::new(DEPLOY).join("prometheus/pflex-rules.yml")).unwrap();
    let with_window: Vec<_> = rules.lines().filter(|line| line.contains('[')).collect();
    assert!(!with_window.is_empty());
    for line in with_window {
        assert!(!has_short_window(line), "{line}");
    }
}

#[test]
fn the_check_finds_planted_short_windows() {
    let rate = "rate(x[$__rate_interval])";
    let dashboard = json!({
        "templating": {"list": [{"name": "short", "current": {"value": "30s"}}]},
        "panels": [
            {"title": "no min step", "interval": "1m", "targets": [{"expr": rate}]},
            {"title": "short variable", "targets": [{"expr": rate, "interval": "$short"}]},
            {"title": "short fallback", "targets": [{"expr": "f(x[1m15000ms]) or f(x[1m15000ms] offset 30s)"}]},
            {"title": "good", "targets": [{"expr": rate, "interval": "1m"}, {"expr": "max_over_time(x[2m])"}]},
        ],
        "annotations": {"list": [{"name": "fixed window", "expr": "max_over_time(x[1m])"}]},
    });
    assert_eq!(too_short(&dashboard), ["no min step", "short variable", "short fallback", "fixed window"]);
}
