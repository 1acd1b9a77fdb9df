//! One-dimensional root finding and minimisation for monotone or unimodal functions.

/// Finds where `below` changes from true to false in `[low, high]`, using at most `steps` bisections.
///
/// Returns the final interval. `below` is true at its left end and false at its right end, unless that end
/// never moved.
pub(crate) fn bisect(mut low: f64, mut high: f64, steps: u32, below: impl Fn(f64) -> bool) -> (f64, f64) {
    for _ in 0..steps {
        let middle = f64::midpoint(low, high);
        if middle <= low || middle >= high {
            break;
        }
        if below(middle) {
            low = middle;
        } else {
            high = middle;
        }
    }
    (low, high)
}

/// Minimises a unimodal function on `[low, high]` by golden-section search, until the interval is `tolerance`
/// wide. Returns the argument and the value.
pub(crate) fn minimise(mut low: f64, mut high: f64, tolerance: f64, f: impl Fn(f64) -> f64) -> (f64, f64) {
    const SECTION: f64 = 0.618_033_988_749_894_9;
    let mut a = high - SECTION * (high - low);
    let mut b = low + SECTION * (high - low);
    let mut fa = f(a);
    let mut fb = f(b);
    while high - low > tolerance && a < b {
        if fa <= fb {
            (high, b, fb) = (b, a, fa);
            a = high - SECTION * (high - low);
            fa = f(a);
        } else {
            (low, a, fa) = (a, b, fb);
            b = low + SECTION * (high - low);
            fb = f(b);
        }
    }
    if fa <= fb { (a, fa) } else { (b, fb) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_and_the_minimum_are_found() {
        let (low, high) = bisect(0.0, 4.0, 200, |x| x * x < 2.0);
        assert!(low < high && (low - 2.0_f64.sqrt()).abs() < 1e-15 && (high - low) < 1e-15);
        let (at, least) = minimise(-3.0, 9.0, 1e-7, |x| (x - 1.5).powi(2) + 2.0);
        assert!((at - 1.5).abs() < 1e-6 && (least - 2.0).abs() < 1e-12);
    }
}
