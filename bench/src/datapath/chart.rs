//! Draws the ratios to flannel's set-up as an SVG bar chart. Pure.

use std::fmt::Write;

use super::metric::Summary;

/// Where the bars begin, and the length of the longest.
const LEFT: f64 = 260.0;
const LONGEST: f64 = 400.0;

/// A bar for each row, with a mark for the hosts alone and a dashed line for flannel's set-up.
pub(super) fn svg(subtitle: &str, rows: &[Summary]) -> String {
    let unit = LONGEST / rows.iter().map(|row| row.rust.median.max(row.hosts.median)).fold(1.0, f64::max);
    let (mut body, mut y) = (String::new(), 56);
    for Summary { metric, rust, hosts, .. } in rows {
        let (title, width, mark) =
            (metric.title_and_unit().0, rust.median * unit, LEFT + hosts.median * unit);
        let _ = writeln!(
            body,
            r#"<g transform="translate(0 {y})"><text x="16" y="11">{title}</text><text x="680" y="11">{rust}</text>
<rect x="{LEFT}" width="{width:.1}" height="12" fill="steelblue"/><path d="M{mark:.1} -3v18" stroke="orangered" stroke-width="3"/></g>"#
        );
        y += 24;
    }
    let (one, subtitle) = (LEFT + unit, subtitle.replace('&', "&amp;").replace('<', "&lt;"));
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 840 {y}" font-family="sans-serif" font-size="13" role="img">
<rect width="100%" height="100%" fill="white"/>
<text x="16" y="20">-datapath=rust (bars) and the hosts alone (marks), in times as good as flannel's set-up (dashed)</text>
<text x="16" y="40" fill="gray">{subtitle}</text>
{body}<path d="M{one:.1} 48V{y}" stroke="black" stroke-dasharray="4 3"/>
</svg>
"#
    )
}

#[cfg(test)]
mod tests {
    use super::super::metric::{Metric, Sample};
    use super::*;

    #[test]
    fn bar_mark_and_line_stand_on_one_scale() {
        let sample =
            Sample { round: 1, metric: Metric::Tcp1, flannel: 1.0, rust: 2.0, hosts: 4.0, share: None };
        let drawn = svg("R&D", &[Summary::new(Metric::Tcp1, &[sample])]);
        for part in [r#"width="200.0""#, "M660.0 -3", "M360.0 48", "R&amp;D"] {
            assert!(drawn.contains(part), "{part} in {drawn}");
        }
    }
}
