//! Tables for a terminal.

/// Pads every column but the last.
pub(crate) fn format_table<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let widths: [usize; COLUMNS] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));

    let mut table = String::new();
    for row in rows {
        let Some((last, others)) = row.split_last() else { continue };
        for (cell, width) in others.iter().zip(widths) {
            table += cell;
            table += &" ".repeat(width - cell.chars().count() + 3);
        }
        table += last;
        table.push('\n');
    }
    table
}
