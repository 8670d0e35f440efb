//! Head sampling of traces, configured by the sampler names of `OTEL_TRACES_SAMPLER`.

/// The default sampling ratio for new traces. One in a hundred shows where time goes at negligible cost.
const RATIO: f64 = 0.01;

/// Decides which traces are sampled.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Sampler {
    /// The fraction of traces that is sampled.
    ratio: f64,
    /// Whether the parent span's sampling decision takes precedence over the sampling ratio.
    follows_parent: bool,
}

impl Default for Sampler {
    fn default() -> Self {
        Self { ratio: RATIO, follows_parent: true }
    }
}

impl Sampler {
    /// Returns the sampler with this name and ratio; `None` if the name is unknown. The default is
    /// `parentbased_traceidratio`.
    pub fn named(name: Option<&str>, ratio: Option<f64>) -> Option<Self> {
        let follows_parent = name.is_none_or(|name| name.starts_with("parentbased_"));
        let ratio = match name.map(|name| name.trim_start_matches("parentbased_")) {
            None => ratio.unwrap_or(RATIO),
            // The OpenTelemetry specification gives this sampler a ratio of 1 if none is set.
            Some("traceidratio") => ratio.unwrap_or(1.0),
            Some("always_on") => 1.0,
            Some("always_off") => 0.0,
            Some(_) => return None,
        };
        Some(Self { ratio, follows_parent })
    }

    /// Returns whether to sample a trace. The decision is derived from the trace id, so all processes agree.
    pub(super) fn samples(self, trace: u128, parent: Option<bool>) -> bool {
        match parent {
            Some(sampled) if self.follows_parent => sampled,
            // The id's lower half is random by the W3C recommendation. Ratio 1 is a special case, because rounding
            // would miss some ids.
            Some(_) | None => self.ratio >= 1.0 || (((trace as u64) >> 1) as f64) < self.ratio * (1_u64 << 63) as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt as _;

    use super::*;

    #[test]
    fn names_mean_what_the_specification_says() {
        let samples = |name, ratio, parent| Sampler::named(Some(name), ratio).unwrap().samples(u128::MAX, parent);
        assert!(samples("always_on", None, Some(false)) && !samples("always_off", None, Some(true)));
        assert!(!samples("parentbased_always_on", None, Some(false)) && samples("parentbased_always_on", None, None));
        assert!(samples("parentbased_always_off", None, Some(true)) && !samples("parentbased_always_off", None, None));
        assert!(samples("traceidratio", Some(1.0), None) && !samples("traceidratio", Some(0.5), None));
        assert_eq!(Sampler::named(None, None), Some(Sampler::default()));
        assert_eq!(Sampler::named(Some("jaeger_remote"), None), None);
    }

    #[test]
    fn the_sampling_ratio_is_met() {
        let sampler = Sampler::named(None, Some(0.25)).unwrap();
        let mut rng = rand::rng();
        let sampled = (0..100_000).filter(|_| sampler.samples(rng.random(), None)).count();
        assert!((24_000..26_000).contains(&sampled), "{sampled} of 100,000");
    }
}
