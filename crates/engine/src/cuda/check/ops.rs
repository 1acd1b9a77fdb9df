//! Compares each operation on GPU and CPU, forward and backward, with shapes that are not multiples of any
//! tile size.

use super::{
    super::{array::DeviceArray, device::CudaDevice, placement::Precision, stream_lane::StreamLane},
    CheckResult, error, finding, indices, limit, numbers,
};
use crate::{
    EngineError,
    ops::{activation, attention, conv, embedding, linear, lstm, norm, patches::SlidingWindow, pool},
    shards::TokenInput,
    tape::Tape,
    tensor::{Result, Tensor},
};
use std::sync::Arc;

/// The layout of a tensor in GPU memory.
#[derive(Clone, Copy, PartialEq)]
enum DeviceLayout {
    /// Row-major, as on the CPU.
    Rows,
    /// `[b, h, w, c]` as `[c, b, h, w]`.
    Images,
    /// `[side, side, c, f]` as `[f, c, side, side]`.
    Filters,
}

impl DeviceLayout {
    /// Returns the CPU index of each element, in GPU order.
    fn places(self, shape: &[usize]) -> Vec<usize> {
        let n = shape.iter().product();
        let [a, b, c, d] = match (self, shape) {
            (Self::Rows, _) => return (0..n).collect(),
            (_, &[a, b, c, d]) => [a, b, c, d],
            _ => unreachable!("images and filters have four dimensions"),
        };
        let mut places = Vec::with_capacity(n);
        match self {
            Self::Images => (0..d).for_each(|channel| places.extend((0..a * b * c).map(|p| p * d + channel))),
            _ => (0..d).for_each(|filter| {
                (0..c).for_each(|channel| {
                    places.extend((0..a * b).map(|tap| (tap * c + channel) * d + filter));
                });
            }),
        }
        places
    }

    fn leaf(self, lane: &Arc<StreamLane>, tensor: &Tensor) -> Result<Tensor> {
        let values: Vec<f32> =
            self.places(tensor.shape()).into_iter().map(|place| tensor.values()[place]).collect();
        let array = lane.alloc_zeroed::<f32>(values.len())?;
        lane.upload(&array, &values)?;
        let gradient = lane.alloc_zeroed::<f32>(values.len())?;
        Ok(Tensor::device(array.with_leaf(Some(gradient), None), tensor.shape()))
    }

    fn read(self, array: &DeviceArray, shape: &[usize]) -> Result<Vec<f32>> {
        let mut values = vec![0.0; array.len()];
        array.lane().download(&mut values, array)?;
        let mut back = vec![0.0; values.len()];
        self.places(shape).into_iter().zip(values).for_each(|(place, value)| back[place] = value);
        Ok(back)
    }
}

type Apply<'a> = Box<dyn Fn(&[Tensor]) -> Result<Tensor> + 'a>;

/// One operation at one shape.
struct OperationCase<'a> {
    what: String,
    /// The shape and GPU layout of each operand.
    operands: Vec<(Vec<usize>, DeviceLayout)>,
    result: DeviceLayout,
    /// Whether rounding can change which element is the maximum, and so redirect its gradient.
    turns: bool,
    apply: Apply<'a>,
}

impl OperationCase<'_> {
    /// Returns the largest relative error of the result and the gradients.
    fn error(&self, lane: &Arc<StreamLane>) -> Result<f64> {
        let length = |shape: &[usize]| shape.iter().product();
        let host: Vec<Tensor> = (self.operands.iter().enumerate())
            .map(|(i, (shape, _))| Tensor::leaf(numbers(length(shape), 7 + i as u64), shape))
            .collect();
        let (want, tape) = Tape::record(|| (self.apply)(&host));
        let want = want?;
        let seed = numbers(want.len(), 3);
        let gradients = tape.gradients(&want, Tensor::new(seed.clone(), want.shape()))?;

        let placed = host.iter().zip(&self.operands).map(|(tensor, (_, lay))| lay.leaf(lane, tensor));
        let device = placed.collect::<Result<Vec<_>>>()?;
        let seed = Tensor::leaf(seed, want.shape());
        let seed = self.result.leaf(lane, &seed)?.array()?.part(0, seed.len());
        let pass = || {
            let (got, tape) = Tape::record(|| (self.apply)(&device));
            let got = got?;
            let found = tape.gradients(&got, Tensor::device(seed.clone(), want.shape()))?;
            Ok((got, found))
        };
        lane.reserve(lane.measure(pass)?)?;
        let (got, found) = pass()?;
        let mut worst = error(&self.result.read(got.array()?, want.shape())?, want.values());
        for ((on, off), (shape, lay)) in device.iter().zip(&host).zip(&self.operands) {
            let (Some(on), Some(off)) = (found.get(on), gradients.get(off)) else {
                return Err(EngineError::Device("an operand has no gradient".into()));
            };
            worst = worst.max(error(&lay.read(on.array()?, shape)?, off.values()));
        }
        Ok(worst)
    }
}

fn case<'a>(
    what: impl Into<String>,
    operands: &[(&[usize], DeviceLayout)],
    result: DeviceLayout,
    apply: impl Fn(&[Tensor]) -> Result<Tensor> + 'a,
) -> OperationCase<'a> {
    let operands = operands.iter().map(|(shape, lay)| (shape.to_vec(), *lay)).collect();
    OperationCase { what: what.into(), operands, result, turns: false, apply: Box::new(apply) }
}

fn images() -> Vec<OperationCase<'static>> {
    let mut cases = Vec::new();
    for [b, h, w, c, f, side, stride, padding] in [
        [2, 5, 7, 3, 4, 3, 1, 1],
        [3, 6, 8, 2, 5, 5, 1, 2],
        [1, 9, 7, 1, 3, 3, 2, 1],
        [2, 4, 4, 6, 7, 1, 1, 0],
        [2, 7, 5, 3, 2, 1, 2, 0],
        [1, 13, 12, 3, 8, 7, 2, 3],
        [5, 12, 12, 32, 33, 5, 1, 2],
    ] {
        let window = SlidingWindow { side, stride, padding };
        for relu in [false, true] {
            let shapes: [(&[usize], DeviceLayout); 3] = [
                (&[b, h, w, c], DeviceLayout::Images),
                (&[side, side, c, f], DeviceLayout::Filters),
                (&[f], DeviceLayout::Rows),
            ];
            let what = format!("conv {b}×{h}×{w}×{c} → {f}, window {side}/{stride}/{padding}, relu {relu}");
            let with = shapes.len() - usize::from(relu);
            cases.push(case(what, &shapes[..with], DeviceLayout::Images, move |t| {
                conv::conv(&t[0], &t[1], t.get(2), window, relu)
            }));
        }
    }
    for [b, h, w, c, side, stride, padding] in
        [[2, 4, 6, 3, 2, 2, 0], [1, 5, 7, 2, 2, 2, 0], [3, 7, 6, 5, 3, 2, 1], [1, 6, 6, 1, 3, 1, 1]]
    {
        let window = SlidingWindow { side, stride, padding };
        let what = format!("max_pool {b}×{h}×{w}×{c}, window {side}/{stride}/{padding}");
        let shape: &[usize] = &[b, h, w, c];
        cases.push(case(what, &[(shape, DeviceLayout::Images)], DeviceLayout::Images, move |t| {
            pool::max_pool(&t[0], window)
        }));
    }
    for [b, h, w, c, f, side, stride, padding, pool] in [
        [2, 5, 7, 3, 4, 3, 1, 1, 2],
        [3, 6, 8, 2, 5, 5, 1, 2, 2],
        [1, 10, 9, 1, 3, 3, 1, 1, 3],
        [2, 9, 9, 2, 3, 3, 2, 0, 2],
        [70, 12, 16, 3, 33, 5, 1, 2, 2],
    ] {
        let window = SlidingWindow { side, stride, padding };
        let pool = SlidingWindow { side: pool, stride: pool, padding: 0 };
        let shapes: [(&[usize], DeviceLayout); 3] = [
            (&[b, h, w, c], DeviceLayout::Images),
            (&[side, side, c, f], DeviceLayout::Filters),
            (&[f], DeviceLayout::Rows),
        ];
        for with in [2, 3] {
            let what = format!(
                "conv {b}×{h}×{w}×{c} → {f}, window {side}/{stride}/{padding}, pooled by {}, {with} operands",
                pool.side
            );
            let pooled = move |t: &[Tensor]| conv::conv_pooled(&t[0], &t[1], t.get(2), window, pool);
            cases.push(OperationCase {
                turns: true,
                ..case(what, &shapes[..with], DeviceLayout::Images, pooled)
            });
        }
    }
    for (shape, groups) in [([2, 3, 5, 4], 2), ([5, 4, 4, 6], 3), ([1, 9, 11, 3], 1), ([3, 1, 1, 512], 2)] {
        let c = shape[3];
        for relu in [false, true] {
            let operands: [(&[usize], DeviceLayout); 3] =
                [(&shape, DeviceLayout::Images), (&[c], DeviceLayout::Rows), (&[c], DeviceLayout::Rows)];
            let what = format!("group_norm {shape:?}, {groups} groups, relu {relu}");
            cases.push(case(what, &operands, DeviceLayout::Images, move |t| {
                norm::group_norm(&t[0], &t[1], &t[2], groups, relu)
            }));
        }
        let image: [(&[usize], DeviceLayout); 1] = [(&shape, DeviceLayout::Images)];
        cases.push(case(format!("global_mean {shape:?}"), &image, DeviceLayout::Rows, |t| {
            pool::global_mean(&t[0])
        }));
        cases.push(case(format!("flatten {shape:?}"), &image, DeviceLayout::Rows, |t| pool::flatten(&t[0])));
        let twice: [(&[usize], DeviceLayout); 2] = [(&shape, DeviceLayout::Images); 2];
        cases.push(case(format!("sum {shape:?}"), &twice, DeviceLayout::Images, |t| {
            activation::sum(&t[0], &t[1], true)
        }));
    }
    cases
}

fn rows(lane: &Arc<StreamLane>) -> Result<Vec<OperationCase<'static>>> {
    let mut cases = Vec::new();
    for (rows, k, n) in [(1, 3, 2), (5, 7, 11), (50, 33, 10), (67, 130, 65), (700, 9, 40)] {
        for relu in [false, true] {
            let operands: [(&[usize], DeviceLayout); 3] =
                [(&[rows, k], DeviceLayout::Rows), (&[n, k], DeviceLayout::Rows), (&[n], DeviceLayout::Rows)];
            let with = 3 - usize::from(relu && rows % 2 == 0);
            let what = format!("linear {rows}×{k} → {n}, relu {relu}");
            cases.push(case(what, &operands[..with], DeviceLayout::Rows, move |t| {
                linear::linear(&t[0], &t[1], t.get(2), relu)
            }));
        }
        let operands: [(&[usize], DeviceLayout); 3] =
            [(&[rows, k], DeviceLayout::Rows), (&[k], DeviceLayout::Rows), (&[k], DeviceLayout::Rows)];
        cases.push(case(format!("layer_norm {rows}×{k}"), &operands, DeviceLayout::Rows, |t| {
            norm::layer_norm(&t[0], &t[1], &t[2])
        }));
        let one: [(&[usize], DeviceLayout); 1] = [(&[rows, k], DeviceLayout::Rows)];
        cases.push(case(format!("gelu {rows}×{k}"), &one, DeviceLayout::Rows, |t| activation::gelu(&t[0])));
        let repeated: [(&[usize], DeviceLayout); 2] =
            [(&[rows, k, n], DeviceLayout::Rows), (&[k, n], DeviceLayout::Rows)];
        cases.push(case(format!("sum {rows}×{k}×{n}, repeated"), &repeated, DeviceLayout::Rows, |t| {
            activation::sum(&t[0], &t[1], false)
        }));
    }
    for [b, t, width, heads] in [[2, 3, 4, 2], [1, 7, 6, 3], [3, 35, 10, 1], [2, 80, 64, 2]] {
        let packed: [(&[usize], DeviceLayout); 1] = [(&[b, t, 3 * width], DeviceLayout::Rows)];
        cases.push(case(
            format!("attention {b}×{t}×{width}, {heads} heads"),
            &packed,
            DeviceLayout::Rows,
            move |v| attention::causal_attention(&v[0], heads),
        ));
    }
    for [b, t, h] in [[1, 2, 1], [3, 6, 5], [2, 9, 33]] {
        let shapes: [&[usize]; 5] = [&[b, t, 3], &[4 * h, 3], &[4 * h], &[4 * h, h], &[4 * h]];
        let operands = shapes.map(|shape| (shape, DeviceLayout::Rows));
        cases.push(case(format!("recurrence {b}×{t}×{h}"), &operands, DeviceLayout::Rows, |v| {
            let of_input = lstm::GateProjection { weight: &v[1], bias: &v[2] };
            lstm::lstm(&v[0], of_input, lstm::GateProjection { weight: &v[3], bias: &v[4] })
        }));
    }
    for (n, width, count, length) in [(5, 4, 6, 3), (31, 33, 700, 7)] {
        let values = indices(count, n, 5);
        let on = lane.alloc_zeroed::<u32>(count)?;
        lane.upload(&on, &values)?;
        let table: [(&[usize], DeviceLayout); 1] = [(&[n, width], DeviceLayout::Rows)];
        cases.push(case(
            format!("embedding {n}×{width}, {count} rows"),
            &table,
            DeviceLayout::Rows,
            move |t| {
                let rows =
                    if t[0].is_on_device() { TokenInput::Device(&on) } else { TokenInput::Host(&values) };
                embedding::embedding(&t[0], rows, length)
            },
        ));
    }
    Ok(cases)
}

/// Checks all operations.
pub(super) fn check(device: &Arc<CudaDevice>, precision: Precision, on_check: &mut dyn FnMut(CheckResult)) {
    let lane = StreamLane::new(device, precision).map_err(EngineError::from);
    let lane = match lane.and_then(|lane| rows(&lane).map(|rows| (lane, rows))) {
        Ok((lane, rows)) => (lane, images().into_iter().chain(rows)),
        Err(failure) => return on_check(finding(format!("a lane, {precision}"), 0.0, Err(failure))),
    };
    for case in lane.1 {
        let what = format!("{}, {precision}", case.what);
        let turned = if case.turns && precision != Precision::F32 { 2.5 } else { 1.0 };
        on_check(finding(what, turned * limit(precision, 1e-5), case.error(&lane.0)));
    }
}
