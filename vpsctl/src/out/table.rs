//! Tables aligned with spaces. There are no borders, wrapping or trailing spaces, so the output is
//! easy to process in a pipe. Widths are in terminal columns: a CJK character takes two.

use unicode_width::UnicodeWidthStr;

use super::{escape::escape, human::or_dash};

const GAP: &str = "   ";
/// A smaller reported terminal width is treated as unknown.
const WIDTH_MIN: u16 = 20;

/// A table whose header is in capitals.
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these columns and no rows.
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { rows: vec![header.iter().map(|h| (*h).to_owned()).collect()] }
    }

    /// Adds a row; one cell for each column. Line breaks and tabs become spaces.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.rows[0].len(), "a row has as many cells as the header");
        self.rows.push(cells.iter().map(|cell| shown(cell)).collect());
    }

    /// Appends a column with a cell for each row, unless all cells are empty. The output then stays
    /// the same for clusters that do not use a feature.
    pub(crate) fn optional_column(&mut self, header: &str, cells: impl Iterator<Item = String>) {
        let cells: Vec<_> = std::iter::once(header.to_owned()).chain(cells).collect();
        assert_eq!(cells.len(), self.rows.len(), "a column has a cell for each row");
        if cells[1..].iter().any(|cell| !cell.is_empty()) {
            for (row, cell) in self.rows.iter_mut().zip(cells) {
                row.push(shown(&or_dash(&cell)));
            }
        }
    }

    /// Renders the table, truncating lines to the terminal width if stdout is a terminal.
    pub(crate) fn render(&self) -> String {
        self.cut_at(terminal_width())
    }

    fn cut_at(&self, width_max: usize) -> String {
        let columns = self.rows[0].len();
        let width = |c: usize| self.rows.iter().map(|r| r[c].width()).max().unwrap_or(0);
        let widths: Vec<_> = (0..columns).map(width).collect();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                if !line.is_empty() {
                    line.push_str(GAP);
                }
                line.push_str(cell);
                line.extend(std::iter::repeat_n(' ', width - cell.width()));
            }
            let line = line.trim_end();
            if line.width() > width_max {
                let prefixes = line.char_indices().map(|(end, _)| &line[..end]);
                text.extend(prefixes.take_while(|prefix| prefix.width() < width_max).last());
                text.push('…');
            } else {
                text.push_str(line);
            }
            text.push('\n');
        }
        text
    }
}

/// Cells are escaped first, because escapes are wider than the characters that they replace.
fn shown(cell: &str) -> String {
    escape(cell).replace(['\n', '\r', '\t'], " ")
}

/// The terminal's width in columns; unlimited if stdout is not a terminal.
fn terminal_width() -> usize {
    // Test output must not depend on the terminal.
    if cfg!(test) {
        return usize::MAX;
    }
    match rustix::termios::tcgetwinsize(rustix::stdio::stdout()) {
        Ok(size) if size.ws_col >= WIDTH_MIN => usize::from(size.ws_col),
        _ => usize::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::Table;

    #[test]
    fn wide_and_combining_characters_align() {
        let mut table = Table::new(&["NAME", "AGE"]);
        table.row(vec!["東京都".into(), "1d".into()]);
        table.row(vec!["e\u{301}".into(), "2d".into()]);
        assert_eq!(table.cut_at(usize::MAX), "NAME     AGE\n東京都   1d\ne\u{301}        2d\n");
        assert_eq!(table.cut_at(6).lines().nth(1), Some("東京…"));
    }

    #[test]
    fn columns_align_and_lines_end_clean() {
        let mut table = Table::new(&["NAME", "STATE", "WHY"]);
        table.row(vec!["web1".into(), "running".into(), String::new()]);
        table.row(vec!["größe".into(), "x".into(), "two\nlines".into()]);
        let expected = "NAME    STATE     WHY\nweb1    running\ngröße   x         two lines\n";
        assert_eq!(table.cut_at(usize::MAX), expected);
        assert_eq!(table.cut_at(22).lines().last(), Some("größe   x         two…"));
    }
}
