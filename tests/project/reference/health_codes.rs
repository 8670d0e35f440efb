//! The page of health codes, from the table in `pflex_proto::health`.

use pflex_proto::health::Code;

const HEAD: &str = "\
# Health codes

The code of every [finding](health.md), with its general remedy; `pflex status` often has a more specific one.
`make reference` generates this page from `proto/src/health.rs`.
";

#[test]
fn the_page_is_up_to_date() {
    let row = |code: &Code| [format!("`{}`", code.as_str()), code.description().to_owned(), code.remedy().to_owned()];
    let table = super::table(["code", "meaning", "remedy"], Code::ALL.iter().map(row));
    super::check_page("health-codes.md", &format!("{HEAD}{table}"));
}
