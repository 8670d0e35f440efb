//! Checks `docs/reference/metrics.md` against the instrument tables from which it is generated.

use std::collections::BTreeSet;

use pflex_common::telemetry::{
    self,
    metrics::{Kind, Table, docs_page, openmetrics},
};

/// Returns the metric definitions common to all processes, then those of each component.
fn tables() -> Vec<Table> {
    let components = [pflex_mdm::metrics::TABLE, pflex_sds::publish_device_metrics::TABLE, pflex_sdc::metrics::TABLE];
    telemetry::tables().into_iter().chain(components).collect()
}

#[test]
fn the_page_is_up_to_date() {
    super::check_page("metrics.md", &docs_page::render(&tables()));
}

/// Names and units follow the OpenTelemetry conventions, and no two instruments map to the same Prometheus name.
#[test]
fn names_and_units_are_well_formed() {
    let mut series = BTreeSet::new();
    for instrument in tables().iter().flat_map(|table| table.instruments) {
        let name = instrument.name;
        let unit = instrument.unit;
        let is_name = |text: &str| {
            let part = |part: &str| {
                part.starts_with(|c: char| c.is_ascii_lowercase())
                    && part.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
            };
            text.split('.').count() > 1 && text.split('.').all(part)
        };
        assert!(is_name(name), "{name} is not a valid name: use lower-case words separated by dots");
        assert!(
            instrument.attributes.iter().all(|attribute| is_name(attribute)),
            "{name}: {:?}",
            instrument.attributes
        );
        let counts = unit.starts_with('{') && unit.ends_with('}');
        assert!(["s", "By", "1"].contains(&unit) || counts, "{name}: {unit} is not a base unit");
        assert!(
            !name.ends_with("total") && !name.ends_with("seconds"),
            "{name}: the unit and type suffixes are added automatically"
        );
        assert!(instrument.description.ends_with('.'), "{name}: the description must be a sentence");
        assert!(series.insert(openmetrics::name(name, unit, instrument.kind)), "{name} is defined twice");
        assert!(instrument.kind != Kind::Histogram || unit != "1", "{name}: a histogram must measure time or size");
    }
    assert!(!series.is_empty(), "no instrument was checked");
}
