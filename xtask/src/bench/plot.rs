//! The plot of all ratios, as SVG.

use std::fmt::Write as _;

use super::Line;

const ROW: f64 = 24.0;
const LEFT: f64 = 130.0;
const WIDTH: f64 = 560.0;
/// Longer bars are cut off, so that the others stay readable. Their labels tell the ratio.
const RATIO_MAX: f64 = 20.0;

/// Draws a bar for each line up to its median ratio, with a thin line from its minimum to its maximum.
pub(super) fn draw(machine: &str, lines: &[Line]) -> String {
    let most = lines.iter().map(|line| line.ratio.max).fold(2.0, f64::max).min(RATIO_MAX);
    let x = |ratio: f64| LEFT + ratio.min(most) / most * WIDTH;
    let height = 60.0 + ROW * lines.len() as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{}\" height=\"{}\" font-family=\"sans-serif\" \
         font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"10\" y=\"20\">Operations a second of Quorate divided by its peer (failover, frozen: 1 / pause); more than 1 is faster</text>\n\
         <text x=\"10\" y=\"38\" font-size=\"10\" fill=\"dimgray\">{}</text>\n",
        LEFT + WIDTH + 60.0,
        height + 10.0,
        escape(machine)
    );
    for (row, line) in lines.iter().enumerate() {
        let top = 50.0 + ROW * row as f64;
        let (middle, text) = (top + ROW / 2.0, top + ROW / 2.0 + 4.0);
        let (min, median, max) = (x(line.ratio.min), x(line.ratio.median), x(line.ratio.max));
        // Writing to a string cannot fail.
        let _ = writeln!(
            svg,
            "<text x=\"10\" y=\"{text}\">{}</text>\
             <rect x=\"{LEFT}\" y=\"{}\" width=\"{:.1}\" height=\"{}\" fill=\"steelblue\"/>\
             <path d=\"M{min:.1} {middle}H{max:.1}\" stroke=\"black\"/>\
             <text x=\"{:.1}\" y=\"{text}\">{:.2}</text>",
            escape(&line.name),
            top + 4.0,
            median - LEFT,
            ROW - 8.0,
            max + 6.0,
            line.ratio.median
        );
    }
    let _ = writeln!(svg, "<path d=\"M{:.1} 50V{height}\" stroke=\"crimson\"/>\n</svg>", x(1.0));
    svg
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::measure::Spread;

    #[test]
    fn a_bar_is_as_long_as_its_ratio() {
        let ratio = Spread { min: 1.0, median: 2.0, max: 4.0 };
        let svg = draw("a & b", &[Line { name: "library/1".to_owned(), ratio }]);
        assert!(svg.contains("a &amp; b") && svg.contains("library/1"), "{svg}");
        // A ratio of 4 has the whole width.
        assert!(svg.contains("width=\"280.0\"") && svg.contains("M270.0 62H690.0"), "{svg}");
        assert!(svg.ends_with("</svg>\n"), "{svg}");
    }
}
