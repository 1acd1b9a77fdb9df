//! Fully connected layer.

use super::{
    super::{array::DeviceArray, matmul::MatrixOperand},
    bf16_scratch, finish, gradient_of, product_operand, relu_backward, sum_columns,
};
use crate::{
    tape::Operation,
    tensor::{Result, Tensor, bail},
};

/// `y = x Wᵀ + b`.
#[derive(Debug)]
pub(crate) struct Linear {
    pub(crate) relu: bool,
    /// The input in the product's precision, saved for the backward pass.
    x: Option<DeviceArray>,
}

impl Linear {
    pub(crate) fn new(relu: bool) -> Self {
        Self { relu, x: None }
    }
}

impl Operation for Linear {
    fn forward(&mut self, operands: &[&Tensor]) -> Result<Tensor> {
        let x = operands[0];
        let weight = operands[1];
        let [outputs, inputs] = weight.dims()?;
        let mut shape = x.shape().to_vec();
        match shape.last_mut() {
            Some(last) if *last == inputs => *last = outputs,
            _ => bail!("linear: the last dimension of {:?} must be {inputs}", x.shape()),
        }
        let rows = x.len() / inputs;
        let x = product_operand(x.array()?)?;
        let w = product_operand(weight.array()?)?;
        let y = x.lane().scratch::<f32>(rows * outputs)?;
        let left = MatrixOperand::rows(&x, inputs);
        let right = MatrixOperand::columns(&w, inputs);
        x.lane().product([rows, outputs, inputs], left, right, MatrixOperand::rows(&y, outputs), false)?;
        // A ReLU output feeds another layer, so write its bfloat16 copy now.
        let narrow = if self.relu { bf16_scratch(x.lane(), y.len())? } else { None };
        finish(&y, operands.get(2).copied(), 1, outputs, self.relu, narrow.as_ref())?;
        self.x = Some(x);
        Ok(Tensor::device(y.with_leaf(None, narrow), &shape))
    }

    fn backward(
        &self,
        operands: &[Tensor],
        result: &Tensor,
        gradient: Tensor,
    ) -> Result<Vec<Option<Tensor>>> {
        let x = &operands[0];
        let weight = &operands[1];
        let [outputs, inputs] = weight.dims()?;
        let rows = x.len() / inputs;
        let rectified = if self.relu { Some(result.array()?) } else { None };
        let (wide, dy) = relu_backward(gradient.array()?, rectified)?;
        let lane = dy.lane();
        let Some(kept) = &self.x else { bail!("linear: backward called before forward") };

        let mut gradients = vec![None];
        if x.tracked() {
            let dx = gradient_of(x)?;
            let w = product_operand(weight.array()?)?;
            let left = MatrixOperand::rows(&dy, outputs);
            let right = MatrixOperand::rows(&w, inputs);
            lane.product([rows, inputs, outputs], left, right, MatrixOperand::rows(&dx, inputs), false)?;
            gradients[0] = Some(Tensor::device(dx, x.shape()));
        }
        let dw = gradient_of(weight)?;
        let left = MatrixOperand::columns(&dy, outputs);
        let right = MatrixOperand::rows(kept, inputs);
        lane.product([outputs, inputs, rows], left, right, MatrixOperand::rows(&dw, inputs), false)?;
        gradients.push(Some(Tensor::device(dw, weight.shape())));
        if let Some(bias) = operands.get(2) {
            let db = gradient_of(bias)?;
            sum_columns(lane, &wide, &db, rows, outputs)?;
            gradients.push(Some(Tensor::device(db, bias.shape())));
        }
        Ok(gradients)
    }
}
