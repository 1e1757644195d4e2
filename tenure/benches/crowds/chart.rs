//! The chart of cost against the size of the crowd. Both axes are logarithmic.

use std::fmt;

/// Legible on white and on black.
const OURS: &str = "#e8590c";
const OTHERS: &str = "#7a8fa6";

pub(crate) struct Line {
    pub(crate) name: String,
    /// The number of clients, and the microseconds for a hand-over.
    pub(crate) points: Vec<(usize, f64)>,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let points: Vec<_> = self.points.iter().map(|(crowd, cost)| format!("{cost:.0} µs with {crowd}")).collect();
        f.write_str(&points.join(", "))
    }
}

/// One panel for each of our lines, with the peers that follow it.
pub(crate) fn draw(lines: &[Line]) -> String {
    let mut svg = r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 540" font-family="sans-serif" font-size="13" fill="#7a7a7a">
<text x="10" y="18">Server CPU for one hand-over, by the number of waiting clients. Less is better.</text>
"##
    .to_owned();
    for (n, lines) in lines.chunk_by(|_, next| !next.name.starts_with("tenure")).enumerate() {
        svg += &format!("<g transform=\"translate({} {})\">\n{}\n</g>\n", n % 3 * 300, 30 + n / 3 * 255, panel(lines));
    }
    svg + "</svg>\n"
}

fn panel(lines: &[Line]) -> String {
    let x = |crowd: usize| 60.0 + 105.0 * ((crowd as f64).log10() - 1.0);
    let y = |cost: f64| 220.0 - 40.0 * (cost.log10() - 1.0);
    let mut parts = Vec::new();
    for (label, cost) in [("10 µs", 1e1), ("100 µs", 1e2), ("1 ms", 1e3), ("10 ms", 1e4), ("100 ms", 1e5)] {
        let y = y(cost);
        parts.push(format!(r#"<path d="M60 {y:.0}H270" stroke="{OTHERS}" opacity=".3"/><text x="54" y="{y:.0}" dy="4" text-anchor="end">{label}</text>"#));
    }
    parts.extend([10, 100, 1_000].map(|n| format!(r#"<text x="{:.0}" y="238" text-anchor="middle">{n}</text>"#, x(n))));
    for (n, Line { name, points }) in lines.iter().enumerate() {
        let (colour, dashes, top) =
            (if n == 0 { OURS } else { OTHERS }, if n == 2 { "4" } else { "none" }, 12 + 15 * n);
        let points: Vec<_> = points.iter().map(|(crowd, cost)| format!("{:.0} {:.0}", x(*crowd), y(*cost))).collect();
        let path = format!("M60 {top}h20M{}", points.join("L"));
        parts.push(format!(
            r#"<path d="{path}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>"#
        ));
        parts.push(format!(r#"<text x="86" y="{top}" dy="4">{name}</text>"#));
    }
    parts.join("\n")
}
