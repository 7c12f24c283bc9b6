//! Formats text tables.

/// Maximum column width, in characters. A longer cell shifts only the rest of its own line.
const MAX_COLUMN_WIDTH: usize = 80;

/// Aligns rows in columns, each as wide as its widest cell, up to a limit.
pub fn columns<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |cell: &String| cell.chars().take(MAX_COLUMN_WIDTH).count();
    let mut widths = [0; N];
    for row in rows {
        for (widest, cell) in widths.iter_mut().zip(row) {
            *widest = (*widest).max(width(cell));
        }
    }
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, widest) in row.iter().zip(widths) {
            line.push_str(cell);
            // A width in a format string would not work here: it is limited to 65,535.
            line.extend(std::iter::repeat_n(' ', widest - width(cell) + 2));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_stand_below_each_other_and_a_long_one_breaks_nothing() {
        let table =
            |rows: &[[&str; 2]]| columns(&rows.iter().map(|row| row.map(str::to_owned)).collect::<Vec<_>>());
        assert_eq!(table(&[["a", "b"], ["long", ""], ["", "c"]]), "a     b\nlong\n      c\n");
        let wide = "x".repeat(70_000);
        let text = table(&[[&wide, "y"], ["a", "b"]]);
        assert!(
            text.starts_with(&format!("{wide}  y\n")) && text.ends_with(&format!("\na{}b\n", " ".repeat(81)))
        );
        assert_eq!(table(&[]), "");
    }
}
