//! Formats result tables as plain text, Markdown, LaTeX or CSV.

use causes::CommandError;
use data::escape_formula;
use page::table;

/// A results table with a heading row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultsTable {
    pub(super) heading: Vec<String>,
    pub(super) rows: Vec<Vec<TableCell>>,
}

/// A cell of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TableCell {
    pub(super) text: String,
    pub(super) is_number: bool,
    /// Whether this is the best value in its column.
    pub(super) is_best: bool,
}

impl TableCell {
    pub(super) fn text(text: &str) -> Self {
        Self { text: text.to_owned(), is_number: false, is_best: false }
    }

    /// Creates a numeric cell, which may include a standard deviation.
    pub(super) fn number(text: String) -> Self {
        Self { text, is_number: true, is_best: false }
    }

    /// Creates the placeholder for a missing value.
    pub(super) fn none() -> Self {
        Self::text("–")
    }

    fn latex(&self) -> String {
        if !self.is_number {
            return latex(&self.text);
        }
        let (mean, deviation) = self.text.split_once(" ± ").unwrap_or((&self.text, ""));
        let mean = if self.is_best { format!("\\mathbf{{{mean}}}") } else { mean.to_owned() };
        if deviation.is_empty() { format!("${mean}$") } else { format!("${mean} \\pm {deviation}$") }
    }

    fn markdown(&self) -> String {
        let text = if self.is_number { self.text.clone() } else { markdown(&self.text) };
        if self.is_best { format!("**{text}**") } else { text }
    }
}

impl ResultsTable {
    /// Formats the table as aligned plain text.
    pub fn plain(&self) -> String {
        let heading: Vec<&str> = self.heading.iter().map(String::as_str).collect();
        let texts =
            |row: &Vec<TableCell>| -> Vec<String> { row.iter().map(|cell| cell.text.clone()).collect() };
        let rows: Vec<Vec<String>> = self.rows.iter().map(texts).collect();
        table::table(&heading, &rows)
    }

    /// Formats the table as GitHub-flavoured Markdown.
    pub fn markdown(&self) -> String {
        let line = |cells: Vec<String>| format!("| {} |", cells.join(" | "));
        let rule = (0..self.heading.len()).map(|at| if at == 0 { "---" } else { "---:" }.to_owned());
        let head = [line(self.heading.iter().map(|text| markdown(text)).collect()), line(rule.collect())];
        let rows = self.rows.iter().map(|row| line(row.iter().map(TableCell::markdown).collect()));
        head.into_iter().chain(rows).collect::<Vec<_>>().join("\n")
    }

    /// Formats the table as a LaTeX `tabular` that uses `booktabs`.
    pub fn latex(&self) -> String {
        let line = |cells: Vec<String>| format!("{} \\\\", cells.join(" & "));
        let columns = "r".repeat(self.heading.len().saturating_sub(1));
        let rows: Vec<String> =
            self.rows.iter().map(|row| line(row.iter().map(TableCell::latex).collect())).collect();
        format!(
            "\\begin{{tabular}}{{l{columns}}}\n\\toprule\n{}\n\\midrule\n{}\n\\bottomrule\n\\end{{tabular}}",
            line(self.heading.iter().map(|text| latex(text)).collect()),
            rows.join("\n")
        )
    }
}

/// Formats records as CSV. Escapes cells that a spreadsheet would evaluate as formulas.
pub fn csv(lines: &[Vec<String>]) -> Result<String, CommandError> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    for line in lines {
        writer
            .write_record(line.iter().map(|cell| escape_formula(cell).into_owned()))
            .map_err(CommandError::internal)?;
    }
    let bytes = writer.into_inner().map_err(CommandError::internal)?;
    Ok(String::from_utf8_lossy(&bytes).trim_end().to_owned())
}

/// LaTeX commands for the lower-case Greek letters, in Unicode order. pdfLaTeX does not accept the letters
/// directly.
const GREEK: &str = "\\alpha \\beta \\gamma \\delta \\varepsilon \\zeta \\eta \\theta \\iota \\kappa \\lambda \\mu \\nu \\xi o \
                     \\pi \\rho \\varsigma \\sigma \\tau \\upsilon \\varphi \\chi \\psi \\omega";

/// Escapes text for LaTeX.
fn latex(text: &str) -> String {
    let one = |c: char| match c {
        '\\' => "\\textbackslash{}".to_owned(),
        '~' => "\\textasciitilde{}".to_owned(),
        '^' => "\\textasciicircum{}".to_owned(),
        '{' | '}' | '$' | '&' | '#' | '_' | '%' => format!("\\{c}"),
        '<' | '>' | '|' => format!("${c}$"),
        // At the start of a row, LaTeX would parse these as arguments of the preceding `\\`.
        '[' | '*' => format!("{{{c}}}"),
        'α'..='ω' => format!("${}$", GREEK.split(' ').nth(c as usize - 'α' as usize).unwrap_or_default()),
        'Δ' => "$\\Delta$".to_owned(),
        '±' => "$\\pm$".to_owned(),
        '²' => "$^2$".to_owned(),
        '–' => "--".to_owned(),
        // A newline would split the row, and a blank line would end the paragraph.
        c if c.is_control() => " ".to_owned(),
        c => c.to_string(),
    };
    text.chars().map(one).collect()
}

/// Escapes text for a Markdown table.
fn markdown(text: &str) -> String {
    let one = |c: char| match c {
        '\\' | '|' | '*' | '_' | '`' | '<' | '[' | '~' => format!("\\{c}"),
        c if c.is_control() => " ".to_owned(),
        c => c.to_string(),
    };
    text.chars().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sheet() -> ResultsTable {
        let number = |text: &str, is_best: bool| TableCell { is_best, ..TableCell::number(text.to_owned()) };
        ResultsTable {
            heading: vec!["settings".into(), "final accuracy, %".into(), "R²".into()],
            rows: vec![
                vec![TableCell::text("lr_decay=0.9"), number("71.61 ± 4.09", true), number("-0.1000", false)],
                vec![TableCell::text("50% & {x}|y"), number("68.08 ± 6.19", false), TableCell::none()],
            ],
        }
    }

    #[test]
    fn latex_output_uses_booktabs() {
        let want = r"\begin{tabular}{lrr}
\toprule
settings & final accuracy, \% & R$^2$ \\
\midrule
lr\_decay=0.9 & $\mathbf{71.61} \pm 4.09$ & $-0.1000$ \\
50\% \& \{x\}$|$y & $68.08 \pm 6.19$ & -- \\
\bottomrule
\end{tabular}";
        assert_eq!(sheet().latex(), want);
    }

    #[test]
    fn markdown_keeps_its_columns() {
        let want = r"| settings | final accuracy, % | R² |
| --- | ---: | ---: |
| lr\_decay=0.9 | **71.61 ± 4.09** | -0.1000 |
| 50% & {x}\|y | 68.08 ± 6.19 | – |";
        assert_eq!(sheet().markdown(), want);
    }

    #[test]
    fn a_formula_stays_text_in_csv() {
        let line = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let text = csv(&[line(["label", "seed", "mae"]), line(["=cmd|' /C calc'!A0", "3", "-0.5"])]).unwrap();
        assert_eq!(text, "label,seed,mae\n'=cmd|' /C calc'!A0,3,-0.5");
    }

    #[test]
    fn greek_letters_and_brackets_are_escaped_for_pdflatex() {
        assert_eq!(latex("[α=1, πω]"), "{[}$\\alpha$=1, $\\pi$$\\omega$]");
    }
}
