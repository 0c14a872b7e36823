//! Draws the waits of the contended run as two panels with the same scales.

use std::time::Duration;

use crate::{
    client::WORK,
    report::{median, time},
};

/// The size of a panel and the height of its baseline, in pixels.
const WIDTH: usize = 350;
const HEIGHT: f64 = 190.0;
const BASE: f64 = 310.0;

/// One wait.
pub struct Bar {
    /// Since the start of the run.
    pub at: Duration,
    pub length: Duration,
}

/// Returns an SVG of a run that lasted for `duration`.
pub fn draw(fifo: &[Bar], rslock: &[Bar], clients: usize, duration: Duration) -> String {
    let longest = fifo.iter().chain(rslock).map(|bar| bar.length).max();
    let scale = Scale {
        duration,
        longest: longest.unwrap_or_default(),
    };

    let grid = grid(scale);
    let title = "redlock-fifo: first come, first served";
    let left = panel(80, title, "#0969da", fifo, scale);
    let title = "rslock: the luckiest retry wins";
    let right = panel(460, title, "#bc4c00", rslock, scale);

    let hold_ms = WORK.as_millis();
    let waits_per_column = fifo.len() / WIDTH;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="840" height="350" viewBox="0 0 840 350" font-family="Helvetica,Arial,sans-serif" font-size="13" fill="#57606a">
<rect x=".5" y=".5" width="839" height="349" rx="8" fill="#fff" stroke="#d8dee4"/>
<text x="24" y="32" font-size="18" font-weight="bold" fill="#1f2328">How long each request waited for the lock</text>
<text x="24" y="52">{clients} clients share one lock on one server, for {hold_ms} ms at a time. Each bar is the longest of about {waits_per_column} waits.</text>
{grid}{left}{right}</svg>
"##
    )
}

/// The times at the right edge and at the top of a panel.
#[derive(Clone, Copy)]
struct Scale {
    duration: Duration,
    longest: Duration,
}

impl Scale {
    fn column(self, at: Duration) -> usize {
        (at.div_duration_f64(self.duration) * WIDTH as f64) as usize
    }

    fn height(self, length: Duration) -> f64 {
        length.div_duration_f64(self.longest) * HEIGHT
    }
}

/// About five horizontal lines across both panels, at round numbers of milliseconds.
fn grid(scale: Scale) -> String {
    let longest_ms = scale.longest.as_millis() as u64;
    let mut steps = [10, 20, 50, 100, 200, 500].into_iter();
    let step = steps.find(|step| longest_ms / step < 5).unwrap_or(1000);

    let mut grid = String::new();
    for ms in (0..=longest_ms).step_by(step as usize) {
        let y = BASE - scale.height(Duration::from_millis(ms));
        grid += &format!(
            r##"<path d="M80 {y:.1}h{WIDTH}m30 0h{WIDTH}" stroke="#d8dee4"/>
<text x="72" y="{y:.1}" dy="4" text-anchor="end">{ms} ms</text>
"##
        );
    }
    grid
}

/// One subject's bars with their labels, `x` pixels from the left.
fn panel(x: u32, title: &str, colour: &str, bars: &[Bar], scale: Scale) -> String {
    // Bars in the same column of pixels would hide behind the tallest, so only that one is drawn.
    let mut columns = [Duration::ZERO; WIDTH + 1];
    for bar in bars {
        let tallest = &mut columns[scale.column(bar.at)];
        *tallest = bar.length.max(*tallest);
    }

    let mut path = String::new();
    let mut peak = 0;
    for (column, &length) in columns.iter().enumerate() {
        path += &format!("M{column}.5 0v-{:.1}", scale.height(length));
        if length >= columns[peak] {
            peak = column;
        }
    }

    let top = -scale.height(columns[peak]);
    let longest = time(columns[peak]);
    // The label is centred over the peak, but must not stick out of the panel.
    let label_x = peak.clamp(70, WIDTH - 70);

    let median = time(median(bars.iter().map(|bar| bar.length).collect()));
    let seconds = scale.duration.as_secs();
    let middle = WIDTH / 2;
    let count = bars.len();
    format!(
        r#"<g transform="translate({x} {BASE})">
<text y="-224" font-size="15" font-weight="bold" fill="{colour}">{title}</text>
<path d="{path}" stroke="{colour}"/>
<circle cx="{peak}.5" cy="{top:.1}" r="3" fill="{colour}"/>
<text x="{label_x}" y="{top:.1}" dy="-9" text-anchor="middle" font-size="14" font-weight="bold" fill="{colour}">longest wait: {longest}</text>
<text y="20">0 s</text><text x="{WIDTH}" y="20" text-anchor="end">{seconds} s</text>
<text x="{middle}" y="20" text-anchor="middle">{count} requests, median wait {median}</text>
</g>
"#
    )
}
