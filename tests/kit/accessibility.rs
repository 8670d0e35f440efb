//! Accessibility checks of the browser's current page, with axe-core.

use super::browser::Browser;

/// Reads the accessibility checker axe-core from where scripts/build/setup.sh installs it.
fn axe_core() -> Option<String> {
    let cache = std::env::var("XDG_CACHE_HOME").or_else(|_| std::env::var("HOME").map(|home| home + "/.cache"));
    let path = format!("{}/pflex/axe-core/node_modules/axe-core/axe.min.js", cache.ok()?);
    std::fs::read_to_string(path).ok()
}

impl Browser {
    /// Asserts that axe-core finds no violations on the current page, in either theme.
    pub(crate) fn assert_accessible(&self) {
        let Some(axe) = pflex_testing::found_or_skip(
            axe_core(),
            "the accessibility checks need axe-core, which `make setup` fetches",
        ) else {
            return;
        };
        self.script(&axe, &[]);
        // Expand the page's collapsed sections, so that they are checked too.
        self.script("document.querySelectorAll('details').forEach(one => { one.open = true; })", &[]);
        let mut found = Vec::new();
        // The dark theme differs only in colours, so only the colour rules are checked there.
        for (theme, rules) in [("light", ""), ("dark", "cat.color")] {
            self.set_theme(theme);
            found.extend(self.violations(rules).into_iter().map(|line| format!("({theme}) {line}")));
        }
        assert!(found.is_empty(), "{}:\n{}", self.script("return location.pathname", &[]), found.join("\n"));
    }

    /// Adds an image without alt text to the page that was just checked, and asserts that axe-core reports it.
    pub(crate) fn assert_accessibility_check_can_fail(&self) {
        if axe_core().is_some() {
            self.script("document.querySelector('main').append(new Image())", &[]);
            assert!(self.violations("").iter().any(|line| line.starts_with("image-alt")));
        }
    }
}
