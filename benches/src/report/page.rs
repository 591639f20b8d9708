//! Updates the benchmarks page in the documentation. The page's prose is written by hand. Each
//! section's results sit between the lines `<!-- compare: NAME -->` and `<!-- end -->`, so a run
//! replaces only what it has measured.

use crate::{Figure, median, plot};

const END_MARKER: &str = "<!-- end -->";
/// Width of the prose.
const COLUMNS_MAX: usize = 100;

/// The Markdown text of the page.
#[derive(Clone, Debug)]
pub struct Page(pub String);

impl Page {
    /// Replaces the results of a section. `source` names the commit, the machine and the peers.
    /// Returns `false` if the page lacks the markers of that section.
    #[must_use]
    pub fn replace(&mut self, section: &str, figures: &[Figure], source: &str) -> bool {
        let marker = format!("<!-- compare: {section} -->");
        let Some((before, rest)) = self.0.split_once(&marker) else { return false };
        let Some((_, after)) = rest.split_once(END_MARKER) else { return false };

        let fdatasync_us = median(figures.iter().map(|figure| figure.conditions.fdatasync_us));
        let note = wrap(&format!("Measured at {source}; fdatasync {fdatasync_us:.0} µs."));
        self.0 = format!("{before}{marker}\n\n{}\n{note}\n\n{END_MARKER}{after}", table(figures));
        true
    }

    /// The plot of all ratios on the page, as SVG.
    #[must_use]
    pub fn plot(&self) -> String {
        plot::svg(&self.0)
    }
}

/// A Markdown table, without the columns that are empty.
fn table(figures: &[Figure]) -> String {
    let rows: Vec<_> = figures.iter().map(Figure::cells).collect();
    let is_used = |column: &usize| rows.iter().any(|row| !row[*column].is_empty());
    let columns: Vec<usize> = (0..Figure::TITLES.len()).filter(is_used).collect();

    let head = [Figure::TITLES, ["---"; _]].map(|row| row.map(String::from));
    let line = |row: &[String; 8]| {
        let cells: Vec<&str> = columns.iter().map(|column| row[*column].as_str()).collect();
        format!("| {} |\n", cells.join(" | "))
    };
    head.iter().chain(&rows).map(line).collect()
}

fn wrap(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < COLUMNS_MAX => {
                line.extend([" ", word]);
            }
            _ => lines.push(word.into()),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Unit;
    use crate::figure::tests::{figure, quiet};

    #[test]
    fn run_replaces_only_its_own_section() {
        let kept = "<!-- compare: a -->\nkept\n<!-- end -->\n";
        let mut page = Page(format!("{kept}<!-- compare: b -->\nold\n<!-- end -->\n{kept}"));
        let figures = [figure(Unit::Seconds, &[[6.0, 3.0]], quiet())];
        assert!(!page.replace("c", &figures, "commit 1234567"));
        assert!(page.replace("b", &figures, "commit 1234567"));

        let new = "<!-- compare: b -->\n\n\
                   | work | against | Quorate | peer | ratio |\n\
                   | --- | --- | --- | --- | --- |\n\
                   | SET | Redis | 6.00 s | 3.00 s | 0.500 × (worse) |\n\n\
                   Measured at commit 1234567; fdatasync 0 µs.\n\n\
                   <!-- end -->\n";
        assert_eq!(page.0, format!("{kept}{new}{kept}"));
        assert!(page.plot().contains("0.500 × (worse)"));
    }

    #[test]
    fn published_plot_shows_the_published_page() {
        let page = Page(include_str!("../../../docs/reference/benchmarks.md").into());
        assert_eq!(page.plot(), include_str!("../../../docs/images/benchmarks.svg"));
    }
}
