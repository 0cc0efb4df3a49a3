//! Tables: a centred header in capitals and right-aligned rows without rules between them.

use super::output::{Out, Printed};
use etcd_base::go::escape_controls;
use etcd_base::terminal::column_width;

pub(super) fn draw(out: Out<'_>, titles: &[&str], rows: &[Vec<String>]) -> Printed {
    let titles = titles
        .iter()
        .map(|title| title.replace('_', " ").to_uppercase());
    let titles: Vec<_> = titles.collect();
    let escaped = |row: &Vec<String>| {
        Vec::from_iter(row.iter().map(|it| escape_controls(it.trim()).into_owned()))
    };
    let rows = Vec::from_iter(rows.iter().map(escaped));
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        column_width(cells.chain([&titles[column]]).map(String::as_str))
    };
    let widths: Vec<usize> = (0..titles.len()).map(width).collect();
    let rule = || widths.iter().map(|width| "─".repeat(width + 2)).collect();
    let mut line = |begin: &str, cells: Vec<String>, between: &str, end: &str| {
        writeln!(out, "{begin}{}{end}", cells.join(between))
    };
    line("┌", rule(), "┬", "┐")?;
    let centred = titles
        .iter()
        .zip(&widths)
        .map(|(title, width)| format!(" {title:^width$} "));
    line("│", centred.collect(), "│", "│")?;
    if !rows.is_empty() {
        line("├", rule(), "┼", "┤")?;
    }
    for row in rows {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, width)| format!(" {cell:>width$} "));
        line("│", cells.collect(), "│", "│")?;
    }
    Ok(line("└", rule(), "┴", "┘")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(rows: &[Vec<String>]) -> String {
        let mut out = Vec::new();
        assert!(draw(&mut out, &["id", "is_learner"], rows).is_ok());
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn tables_match_upstream() {
        assert_eq!(
            drawn(&[vec!["8e9e".into(), "false ".into()]]),
            "┌──────┬────────────┐\n\
             │  ID  │ IS LEARNER │\n\
             ├──────┼────────────┤\n\
             │ 8e9e │      false │\n\
             └──────┴────────────┘\n"
        );
    }

    #[test]
    fn a_table_without_rows_has_no_inner_rule() {
        assert_eq!(
            drawn(&[]),
            "┌────┬────────────┐\n│ ID │ IS LEARNER │\n└────┴────────────┘\n"
        );
    }
}
