//! The CSV writer (RFC 4180) of the command line and the console.

use crate::display::escape::csv_cell;

/// What ends each CSV row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LineEnding {
    /// CSV rows end in a line feed, for terminals and pipes.
    Lf,
    /// CSV rows end in a carriage return and line feed, for downloads, as RFC 4180 specifies.
    CrLf,
}

/// Renders a header and its rows as CSV. Every cell is escaped with [`csv_cell`].
pub fn render<'a>(
    header: impl Iterator<Item = &'a str>,
    rows: impl Iterator<Item = impl Iterator<Item = String>>,
    ending: LineEnding,
) -> String {
    let mut text = line(header, ending);
    text.extend(rows.map(|row| line(row, ending)));
    text
}

fn line(cells: impl Iterator<Item = impl AsRef<str>>, ending: LineEnding) -> String {
    let ending = match ending {
        LineEnding::Lf => "\n",
        LineEnding::CrLf => "\r\n",
    };
    cells.map(|cell| csv_cell(cell.as_ref())).collect::<Vec<_>>().join(",") + ending
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_escaped_and_every_row_has_the_line_ending() {
        let csv = |ending| {
            let rows = [["a,b", "=1"], ["", "-5"]].into_iter().map(|row| row.into_iter().map(String::from));
            render(["name", "size"].into_iter(), rows, ending)
        };
        assert_eq!(csv(LineEnding::Lf), "name,size\n\"a,b\",'=1\n,-5\n");
        assert_eq!(csv(LineEnding::CrLf), "name,size\r\n\"a,b\",'=1\r\n,-5\r\n");
    }
}
