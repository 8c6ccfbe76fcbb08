//! Draws the tables of `--write-out=table` in the style of etcdctl.

use std::io::{self, Write};

use store_client::printable;

/// A table. Every row must have as many cells as the header.
pub(in crate::v3) struct Table {
    /// The columns' names, in capitals.
    pub(super) header: &'static [&'static str],
    pub(super) rows: Vec<Vec<String>>,
}

impl Table {
    /// Draws the table with centered headers and right-aligned cells.
    ///
    /// # Errors
    /// Returns any error from writing to `out`.
    pub(super) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let rows: Vec<Vec<_>> =
            self.rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
        let width = |column: usize| {
            let cells = rows.iter().map(|row| row[column].chars().count());
            cells.chain([self.header[column].len()]).max().unwrap_or_default()
        };
        let widths: Vec<usize> = (0..self.header.len()).map(width).collect();
        let bars: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();

        writeln!(out, "┌{}┐", bars.join("┬"))?;
        self.header.iter().zip(&widths).try_for_each(|(name, width)| write!(out, "│ {name:^width$} "))?;
        writeln!(out, "│")?;
        if !rows.is_empty() {
            writeln!(out, "├{}┤", bars.join("┼"))?;
        }
        for row in &rows {
            row.iter().zip(&widths).try_for_each(|(cell, width)| write!(out, "│ {cell:>width$} "))?;
            writeln!(out, "│")?;
        }
        writeln!(out, "└{}┘", bars.join("┴"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let row = |cells: [&str; 2]| cells.map(str::to_owned).to_vec();
        let table = Table {
            header: &["ID", "NAME"],
            rows: vec![row(["32215547b370f057", "default"]), row(["1", "é"])],
        };
        let mut out = Vec::new();
        table.print(&mut out).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "\
┌──────────────────┬─────────┐
│        ID        │  NAME   │
├──────────────────┼─────────┤
│ 32215547b370f057 │ default │
│                1 │       é │
└──────────────────┴─────────┘
"
        );
    }
}
