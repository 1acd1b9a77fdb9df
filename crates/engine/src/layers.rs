//! Layers with PyTorch's parameter names. Each registers its tensors in the layout and applies its operation.

use super::{
    layout::{Initialiser, ParameterLayout, Params, TensorId},
    ops::{conv, linear, norm, patches::SlidingWindow},
    tensor::{Result, Tensor},
};

/// `nn.Linear`.
#[derive(Debug)]
pub(super) struct Linear {
    weight: TensorId,
    bias: Option<TensorId>,
}

impl Linear {
    /// Registers `{name}.weight` `[outputs, inputs]` and `{name}.bias` `[outputs]`.
    pub(super) fn new(layout: &mut ParameterLayout, name: &str, inputs: usize, outputs: usize) -> Self {
        let init = kaiming(inputs);
        let bias = Some(layout.tensor(format!("{name}.bias"), &[outputs], init));
        Self { bias, ..Self::without_bias(layout, name, inputs, outputs) }
    }

    /// Registers a layer with `bias=False`.
    pub(super) fn without_bias(
        layout: &mut ParameterLayout,
        name: &str,
        inputs: usize,
        outputs: usize,
    ) -> Self {
        let weight = layout.tensor(format!("{name}.weight"), &[outputs, inputs], kaiming(inputs));
        Self { weight, bias: None }
    }

    pub(super) fn forward(&self, p: &Params, x: &Tensor) -> Result<Tensor> {
        linear::linear(x, p.get(self.weight), self.bias.map(|b| p.get(b)), false)
    }

    /// Applies the layer followed by a ReLU.
    pub(super) fn forward_relu(&self, p: &Params, x: &Tensor) -> Result<Tensor> {
        linear::linear(x, p.get(self.weight), self.bias.map(|b| p.get(b)), true)
    }
}

/// The distribution of a convolution's initial filters.
#[derive(Debug, Clone, Copy)]
pub(super) enum FilterInit {
    /// That of `nn.Conv2d`.
    Default,
    /// `kaiming_normal_(mode="fan_out")`, as in torchvision's ResNets.
    FanOut,
}

/// `nn.Conv2d` with a square window.
#[derive(Debug)]
pub(super) struct Conv {
    weight: TensorId,
    bias: Option<TensorId>,
    window: SlidingWindow,
}

impl Conv {
    /// Registers `{name}.weight` `[outputs, inputs, side, side]` and `{name}.bias` `[outputs]`.
    pub(super) fn new(
        layout: &mut ParameterLayout,
        name: &str,
        inputs: usize,
        outputs: usize,
        window: SlidingWindow,
    ) -> Self {
        let init = kaiming(inputs * window.side * window.side);
        let bias = Some(layout.tensor(format!("{name}.bias"), &[outputs], init));
        Self { bias, ..Self::without_bias(layout, name, [inputs, outputs], window, FilterInit::Default) }
    }

    /// Registers a layer with `bias=False`.
    pub(super) fn without_bias(
        layout: &mut ParameterLayout,
        name: &str,
        [inputs, outputs]: [usize; 2],
        window: SlidingWindow,
        init: FilterInit,
    ) -> Self {
        let shape = [outputs, inputs, window.side, window.side];
        let taps = window.side * window.side;
        let init = match init {
            FilterInit::Default => kaiming(inputs * taps),
            FilterInit::FanOut => Initialiser::Normal((2.0 / (outputs * taps) as f32).sqrt()),
        };
        Self { weight: layout.tensor(format!("{name}.weight"), &shape, init), bias: None, window }
    }

    pub(super) fn forward(&self, p: &Params, x: &Tensor) -> Result<Tensor> {
        conv::conv(x, p.get(self.weight), self.bias.map(|b| p.get(b)), self.window, false)
    }

    /// Applies the convolution followed by a ReLU and max pooling.
    pub(super) fn forward_relu_pooled(&self, p: &Params, x: &Tensor, pool: SlidingWindow) -> Result<Tensor> {
        conv::conv_pooled(x, p.get(self.weight), self.bias.map(|b| p.get(b)), self.window, pool)
    }
}

/// `nn.GroupNorm` or `nn.LayerNorm`.
#[derive(Debug)]
pub(super) struct Norm {
    weight: TensorId,
    bias: TensorId,
}

impl Norm {
    /// Registers `{name}.weight` and `{name}.bias`, both `[channels]`.
    pub(super) fn new(layout: &mut ParameterLayout, name: &str, channels: usize) -> Self {
        Self {
            weight: layout.tensor(format!("{name}.weight"), &[channels], Initialiser::Constant(1.0)),
            bias: layout.tensor(format!("{name}.bias"), &[channels], Initialiser::Constant(0.0)),
        }
    }

    /// Normalises as `nn.LayerNorm` does.
    pub(super) fn layer(&self, p: &Params, x: &Tensor) -> Result<Tensor> {
        norm::layer_norm(x, p.get(self.weight), p.get(self.bias))
    }

    /// Normalises as `nn.GroupNorm` does, followed by a ReLU if `relu` is set.
    pub(super) fn group(&self, p: &Params, x: &Tensor, groups: usize, relu: bool) -> Result<Tensor> {
        norm::group_norm(x, p.get(self.weight), p.get(self.bias), groups, relu)
    }
}

/// PyTorch's default for linear and convolutional layers, weight and bias:
/// `kaiming_uniform_(a=sqrt(5))`, that is ± 1/√fan-in.
fn kaiming(inputs: usize) -> Initialiser {
    Initialiser::Uniform(1.0 / (inputs as f32).sqrt())
}
