//! Draws the waits of the contended run as two panels with the same scales.

use std::time::Duration;

use crate::{
    time,
    workloads::{TASKS, WORK, Wait, median},
};

/// The size of a panel and the height of its baseline, in pixels.
const WIDTH: usize = 350;
const HEIGHT: f64 = 190.0;
const BASE: f64 = 310.0;

pub fn draw(fifo: &[Wait], rslock: &[Wait], duration: Duration) -> String {
    let longest = fifo
        .iter()
        .chain(rslock)
        .map(|wait| wait.length)
        .max()
        .unwrap_or_default();
    let longest = longest.as_secs_f64() * 1e3;
    let steps = [10, 20, 50, 100, 200, 500, 1000];
    let step = steps
        .into_iter()
        .find(|&step| longest / f64::from(step) < 5.0)
        .unwrap_or(1000);
    let scale = HEIGHT / longest;
    let mut grid = String::new();
    for ms in (0..=longest as u32).step_by(step as usize) {
        let y = BASE - f64::from(ms) * scale;
        grid += &format!(
            r##"<path d="M80 {y:.1}h{WIDTH}m30 0h{WIDTH}" stroke="#d8dee4"/>
<text x="72" y="{y:.1}" dy="4" text-anchor="end">{ms} ms</text>
"##
        );
    }
    let left = panel(
        80,
        "redlock-fifo: first come, first served",
        "#0969da",
        fifo,
        duration,
        scale,
    );
    let right = panel(
        460,
        "rslock: the luckiest retry wins",
        "#bc4c00",
        rslock,
        duration,
        scale,
    );
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="840" height="350" viewBox="0 0 840 350" font-family="Helvetica,Arial,sans-serif" font-size="13" fill="#57606a">
<rect x=".5" y=".5" width="839" height="349" rx="8" fill="#fff" stroke="#d8dee4"/>
<text x="24" y="32" font-size="18" font-weight="bold" fill="#1f2328">How long each request waited for the lock</text>
<text x="24" y="52">{TASKS} clients share one lock on one server, for {} ms at a time. Each bar is the longest of about {} waits.</text>
{grid}{left}{right}</svg>
"##,
        WORK.as_millis(),
        fifo.len() / WIDTH
    )
}

/// `scale` is in pixels per millisecond of waiting.
fn panel(
    x: u32,
    title: &str,
    colour: &str,
    waits: &[Wait],
    duration: Duration,
    scale: f64,
) -> String {
    // Bars in the same column of pixels would hide behind the tallest, so only that one is drawn.
    let mut columns = [Duration::ZERO; WIDTH + 1];
    for wait in waits {
        let column = &mut columns[(wait.ended.div_duration_f64(duration) * WIDTH as f64) as usize];
        *column = wait.length.max(*column);
    }
    let height = |length: Duration| length.as_secs_f64() * 1e3 * scale;
    let bar = |(column, &length)| format!("M{column}.5 0v-{:.1}", height(length));
    let bars: String = columns.iter().enumerate().map(bar).collect();
    let peak = columns
        .iter()
        .enumerate()
        .max_by_key(|(_, length)| **length);
    let (peak, &longest) = peak.expect("there are columns");
    let (top, label, longest) = (-height(longest), peak.clamp(70, WIDTH - 70), time(longest));
    let median = time(median(waits.iter().map(|wait| wait.length).collect()));
    format!(
        r#"<g transform="translate({x} {BASE})">
<text y="-224" font-size="15" font-weight="bold" fill="{colour}">{title}</text>
<path d="{bars}" stroke="{colour}"/>
<circle cx="{peak}.5" cy="{top:.1}" r="3" fill="{colour}"/>
<text x="{label}" y="{top:.1}" dy="-9" text-anchor="middle" font-size="14" font-weight="bold" fill="{colour}">longest wait: {longest}</text>
<text y="20">0 s</text><text x="{WIDTH}" y="20" text-anchor="end">{} s</text>
<text x="{}" y="20" text-anchor="middle">{} requests, median wait {median}</text>
</g>
"#,
        duration.as_secs(),
        WIDTH / 2,
        waits.len()
    )
}
