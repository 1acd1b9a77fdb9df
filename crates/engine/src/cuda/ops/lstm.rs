//! The recurrent part of an LSTM layer. Each time step is one matrix product and one kernel.

use super::{
    super::{array::DeviceArray, matmul::MatrixOperand, stream_lane::args},
    gradient_of, product_operand, sum_columns,
};
use crate::{
    tape::Operation,
    tensor::{Result, Tensor, bail},
};

#[derive(Debug, Default)]
pub(crate) struct Recurrence {
    /// Activated gates `[b, t, 4h]` and cells `[b, t, h]`.
    memory: Option<(DeviceArray, DeviceArray)>,
}

fn sizes(projected: &Tensor, weight: &Tensor) -> Result<[usize; 3]> {
    let [b, t, four] = projected.dims()?;
    let [rows, h] = weight.dims()?;
    if rows != four || four != 4 * h {
        bail!("lstm: weight shape {:?} does not match gate shape {:?}", weight.shape(), projected.shape());
    }
    Ok([b, t, h])
}

impl Operation for Recurrence {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [projected, weight, bias] = inputs else { bail!("lstm: expected three inputs") };
        let [b, t, h] = sizes(projected, weight)?;
        let x = projected.array()?;
        let w = weight.array()?;
        let lane = x.lane();
        let gates = lane.scratch::<f32>(x.len())?;
        lane.launch_elementwise(
            "bias_act",
            x.len(),
            args![x, &gates, None, bias.array()?, x.len(), 1, 4 * h, false],
        )?;
        let [cells, hidden] = [lane.scratch::<f32>(b * t * h)?, lane.scratch::<f32>(b * t * h)?];
        for step in 0..t {
            if step > 0 {
                let before = MatrixOperand::rows(&hidden, t * h).from((step - 1) * h);
                let to = MatrixOperand::rows(&gates, t * 4 * h).from(step * 4 * h);
                lane.product([b, 4 * h, h], before, MatrixOperand::columns(w, h), to, true)?;
            }
            lane.launch_elementwise("lstm_step", b * h, args![&gates, &cells, &hidden, b, t, h, step])?;
        }
        self.memory = Some((gates, cells));
        Ok(Tensor::device(hidden, &[b, t, h]))
    }

    fn backward(&self, inputs: &[Tensor], result: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [projected, weight, bias] = inputs else { bail!("lstm: expected three inputs") };
        let [b, t, h] = sizes(projected, weight)?;
        let Some((gates, cells)) = &self.memory else { bail!("lstm: backward called before forward") };
        let w = weight.array()?;
        let above = gradient.array()?;
        let lane = w.lane();
        let slopes = gradient_of(projected)?;
        let [next, carried] = [lane.scratch::<f32>(b * h)?, lane.scratch::<f32>(b * h)?];
        for step in (0..t).rev() {
            let places = args![gates, cells, above, &next, &carried, &slopes, b, t, h, step];
            lane.launch_elementwise("lstm_step_back", b * h, places)?;
            if step > 0 {
                let from = MatrixOperand::rows(&slopes, t * 4 * h).from(step * 4 * h);
                lane.product(
                    [b, h, 4 * h],
                    from,
                    MatrixOperand::rows(w, h),
                    MatrixOperand::rows(&next, h),
                    false,
                )?;
            }
        }
        let late = lane.scratch::<f32>(b * t * h)?;
        lane.launch_elementwise("lstm_late", late.len(), args![result.array()?, &late, late.len(), t, h])?;
        let [dw, db] = [gradient_of(weight)?, gradient_of(bias)?];
        let left = product_operand(&slopes)?;
        let right = product_operand(&late)?;
        let left = MatrixOperand::columns(&left, 4 * h);
        let right = MatrixOperand::rows(&right, h);
        lane.product([4 * h, h, b * t], left, right, MatrixOperand::rows(&dw, h), false)?;
        sum_columns(lane, &slopes, &db, b * t, 4 * h)?;
        Ok(vec![
            Some(Tensor::device(slopes, projected.shape())),
            Some(Tensor::device(dw, weight.shape())),
            Some(Tensor::device(db, bias.shape())),
        ])
    }
}
