//! Compares Winograd convolution with f64 reference loops and with direct convolution, over irregular shapes.

use super::*;
use crate::{
    ops::{
        conv::conv,
        patches::SlidingWindow,
        testing::{assert_close, numbers, shapes, tensor},
    },
    tape::Tape,
    tensor::Tensor,
};
use proptest::strategy::Strategy;

/// Allowed error relative to the largest value. Direct convolution reaches 3e-7.
const TOLERANCE: f64 = 5e-6;

/// batch, height, width, channels, filters, padding
type Case = [usize; 6];

fn geometry(side: usize, [batch, height, width, channels, filters, padding]: Case) -> ConvGeometry {
    let window = SlidingWindow { side, stride: 1, padding };
    let places = |extent| window.places(extent).expect("the window fits");
    let (rows, columns) = (places(height), places(width));
    ConvGeometry { window, batch, height, width, channels, filters, rows, columns }
}

/// Calls `f` with the image, filter and output index of each multiplication in a convolution.
fn products(g: &ConvGeometry, mut f: impl FnMut([usize; 3])) {
    let (c, n, side) = (g.channels, g.filters, g.window.side);
    for place in 0..g.batch * g.rows * g.columns {
        let (image, y, x) = (place / g.places(), place / g.columns % g.rows, place % g.columns);
        for tap in 0..side * side {
            let at =
                |place: usize, extent: usize| place.checked_sub(g.window.padding).filter(|&p| p < extent);
            let (Some(y), Some(x)) = (at(y + tap / side, g.height), at(x + tap % side, g.width)) else {
                continue;
            };
            let pixel = (image * g.height + y) * g.width + x;
            for i in 0..c * n {
                f([pixel * c + i / n, tap * c * n + i, place * n + i % n]);
            }
        }
    }
}

/// Computes the output, input gradient and filter gradient in f64, given the output gradient `dy`.
fn plain(g: &ConvGeometry, x: &[f32], weight: &[f32], dy: &[f32]) -> [Vec<f64>; 3] {
    let (mut y, mut dx, mut dw) = (vec![0.0; dy.len()], vec![0.0; x.len()], vec![0.0; weight.len()]);
    products(g, |[i, j, k]| {
        let [x, w, d] = [x[i], weight[j], dy[k]].map(f64::from);
        y[k] += x * w;
        dx[i] += d * w;
        dw[j] += d * x;
    });
    [y, dx, dw]
}

fn check(side: usize, case: Case) {
    let g = geometry(side, case);
    let [b, h, w, c, f, _] = case;
    let (x, weight) = (numbers(b * h * w * c, 1), numbers(side * side * c * f, 2));
    let dy = numbers(b * g.places() * f, 3);
    let [want, _, slope] = plain(&g, &x, &weight, &dy);
    let mut y = vec![f32::NAN; dy.len()];
    convolve(&g, &x, &weight, &mut y, &|part| part.iter_mut().for_each(|v| *v += 1.0));
    let want: Vec<f64> = want.iter().map(|v| v + 1.0).collect();
    assert_close(&y, &want, TOLERANCE);
    // The gradient must accumulate onto the existing values.
    let mut dw = vec![0.5; weight.len()];
    weight_gradient(&g, &x, &dy, &mut dw);
    let slope: Vec<f64> = slope.iter().map(|v| v + 0.5).collect();
    assert_close(&dw, &slope, TOLERANCE);
}

#[test]
#[ignore = "slow: long computation"]
fn odd_shapes_match_plain_loops() {
    for case in [
        [1, 1, 1, 32, 32, 1],
        [1, 3, 3, 32, 64, 0],
        [2, 1, 1, 64, 32, 2],
        [1, 4, 4, 96, 32, 1],
        [3, 5, 7, 32, 32, 1],
        [1, 9, 2, 32, 32, 2],
        // These cases need several depth passes and several image groups.
        [2, 6, 6, 160, 32, 1],
        [5, 32, 33, 32, 32, 1],
    ] {
        check(3, case);
        let [b, h, w, c, f, padding] = case;
        check(5, [b, h, w, c, f, padding + 1]);
    }
    let sizes = (1..=3_usize, 1..=9_usize, 1..=9_usize, 1..=2_usize, 1..=2_usize, 0..=3_usize);
    let fitting = sizes.prop_filter("the window fits", |(_, h, w, .., padding)| h.min(w) + 2 * padding >= 3);
    shapes(12, &fitting, |(b, h, w, c, f, padding)| {
        check(3, [b, h, w, 32 * c, 32 * f, padding]);
        check(5, [b, h + 2, w + 2, 32 * c, 32 * f, padding]);
    });
}

/// Checks the whole operation with bias and ReLU, its gradients, and that it takes the Winograd path.
#[test]
fn the_operation_and_its_gradients_match_plain_loops() {
    for (side, case, relu) in [
        (3, [2, 8, 7, 32, 64, 1], true),
        (3, [3, 9, 9, 64, 32, 0], false),
        (3, [2, 5, 6, 32, 32, 2], true),
        (5, [2, 7, 6, 32, 64, 2], true),
        (5, [3, 11, 8, 64, 32, 0], false),
    ] {
        let (g, [b, h, w, c, f, padding]) = (geometry(side, case), case);
        assert!(is_faster(&g), "{g:?}");
        let inputs = [
            tensor(&numbers(b * h * w * c, 1), &[b, h, w, c]).unwrap(),
            tensor(&numbers(side * side * c * f, 2), &[side, side, c, f]).unwrap(),
            tensor(&numbers(f, 9), &[f]).unwrap(),
        ];
        let [x, weight, bias] = inputs.each_ref();
        let window = SlidingWindow { side, stride: 1, padding };
        let (y, tape) = Tape::record(|| conv(x, weight, Some(bias), window, relu).unwrap());
        let dy = numbers(y.len(), 3);
        let grads = tape.gradients(&y, Tensor::new(dy.clone(), y.shape())).unwrap();

        let open: Vec<f32> =
            dy.iter().zip(y.values()).map(|(d, y)| if relu && *y == 0.0 { 0.0 } else { *d }).collect();
        let [want, dx, dw] = plain(&g, x.values(), weight.values(), &open);
        let finish = |(i, v): (usize, &f64)| {
            let v = v + f64::from(bias.values()[i % f]);
            if relu { v.max(0.0) } else { v }
        };
        assert_close(y.values(), &want.iter().enumerate().map(finish).collect::<Vec<_>>(), TOLERANCE);
        let mut db = vec![0.0; f];
        open.iter().enumerate().for_each(|(i, d)| db[i % f] += f64::from(*d));
        for (what, want) in [(x, dx), (weight, dw), (bias, db)] {
            assert_close(grads.get(what).unwrap().values(), &want, TOLERANCE);
        }
    }
}

/// An image's result is bit-identical in every batch that takes the Winograd path.
#[test]
fn images_in_a_batch_are_independent() {
    let [b, h, w, c, f, padding] = [7, 13, 10, 32, 32, 1];
    let (x, weight) = (numbers(b * h * w * c, 1), numbers(9 * c * f, 2));
    let run = |x: &[f32]| {
        let g = geometry(3, [x.len() / (h * w * c), h, w, c, f, padding]);
        let mut y = vec![0.0; g.batch * g.places() * f];
        convolve(&g, x, &weight, &mut y, &|_| {});
        y
    };
    let apart: Vec<f32> = x.chunks(h * w * c).flat_map(&run).collect();
    assert!(run(&x).iter().zip(&apart).all(|(a, b)| a.to_bits() == b.to_bits()));
}

#[test]
fn small_or_other_convolutions_keep_the_direct_path() {
    let good: Case = [25, 8, 8, 64, 64, 1];
    assert!(is_faster(&geometry(3, good)));
    for (case, why) in [
        ([25, 8, 8, 3, 64, 1], "few channels"),
        ([25, 8, 8, 64, 48, 1], "filters that fill no panel"),
        ([25, 2, 2, 512, 512, 1], "tiles that are mostly outside"),
        ([1, 4, 4, 512, 512, 1], "one tile for all those filters"),
    ] {
        assert!(!is_faster(&geometry(3, case)), "{why}");
    }
    for window in
        [SlidingWindow { side: 3, stride: 2, padding: 1 }, SlidingWindow { side: 7, stride: 1, padding: 1 }]
    {
        assert!(!is_faster(&ConvGeometry { window, ..geometry(3, good) }), "{window:?}");
    }
}
