//! ResNet-18 (He et al. 2016) with two-group group normalisation instead of batch normalisation. Parameters
//! have torchvision's names.
//!
//! With the ImageNet stem, it equals `torchvision.models.resnet18(num_classes=classes, norm_layer=lambda c:
//! nn.GroupNorm(2, c))` and has 11,181,642 parameters for 10 classes. The CIFAR stem (FedSLR, 11,173,952
//! parameters for 10 classes) initialises its filters as `nn.Conv2d` does, and makes these changes:
//!
//! ```python
//! net.conv1 = nn.Conv2d(channels, 64, 3, stride=1, padding=1, bias=False)
//! net.maxpool = nn.Identity()
//! net.fc = nn.Linear(512, classes, bias=False)
//! ```

use super::{BuildResult, ImageInput, Network, prompted::VisualPrompt};
use crate::{
    layers::{Conv, FilterInit, Linear, Norm},
    layout::{ParameterLayout, Params},
    ops::{
        activation::sum,
        patches::SlidingWindow,
        pool::{global_mean, max_pool},
    },
    shards::BatchShard,
    tensor::{Result, Tensor},
};
use data::DataInfo;
use spec::ResnetStem;

/// Number of groups in each group normalisation.
const GROUPS: usize = 2;
/// Filters of the four stages, two blocks each.
const STAGES: [usize; 4] = [64, 128, 256, 512];
const POOL: SlidingWindow = SlidingWindow { side: 3, stride: 2, padding: 1 };

#[derive(Debug)]
struct ResidualBlock {
    conv: [Conv; 2],
    norm: [Norm; 2],
    downsample: Option<(Conv, Norm)>,
}

#[derive(Debug)]
struct ResNet {
    image: ImageInput,
    stem: ResnetStem,
    conv1: Conv,
    bn1: Norm,
    blocks: Vec<ResidualBlock>,
    fc: Linear,
}

fn window(side: usize, stride: usize) -> SlidingWindow {
    SlidingWindow { side, stride, padding: side / 2 }
}

impl ResidualBlock {
    fn new(
        layout: &mut ParameterLayout,
        name: &str,
        [inputs, outputs]: [usize; 2],
        stride: usize,
        init: FilterInit,
    ) -> Self {
        let conv = |layout: &mut ParameterLayout, layer: &str, inputs, window| {
            Conv::without_bias(layout, &format!("{name}.{layer}"), [inputs, outputs], window, init)
        };
        let downsample = (stride != 1 || inputs != outputs).then(|| {
            (
                conv(layout, "downsample.0", inputs, window(1, stride)),
                Norm::new(layout, &format!("{name}.downsample.1"), outputs),
            )
        });
        Self {
            conv: [
                conv(layout, "conv1", inputs, window(3, stride)),
                conv(layout, "conv2", outputs, window(3, 1)),
            ],
            norm: [
                Norm::new(layout, &format!("{name}.bn1"), outputs),
                Norm::new(layout, &format!("{name}.bn2"), outputs),
            ],
            downsample,
        }
    }

    fn forward(&self, p: &Params, x: &Tensor) -> Result<Tensor> {
        let [conv1, conv2] = &self.conv;
        let [bn1, bn2] = &self.norm;
        let y = bn1.group(p, &conv1.forward(p, x)?, GROUPS, true)?;
        let y = bn2.group(p, &conv2.forward(p, &y)?, GROUPS, false)?;
        match &self.downsample {
            Some((conv, bn)) => sum(&y, &bn.group(p, &conv.forward(p, x)?, GROUPS, false)?, true),
            None => sum(&y, x, true),
        }
    }
}

/// Builds the network. Any image size works, because every window is padded.
pub(super) fn build(stem: ResnetStem, info: &DataInfo, layout: &mut ParameterLayout) -> BuildResult {
    let image = ImageInput::new("resnet18-gn", info)?;
    let (first, init) = match stem {
        ResnetStem::Cifar => (window(3, 1), FilterInit::Default),
        ResnetStem::Imagenet => (window(7, 2), FilterInit::FanOut),
    };
    let conv1 = Conv::without_bias(layout, "conv1", [image.channels, STAGES[0]], first, init);
    let bn1 = Norm::new(layout, "bn1", STAGES[0]);
    let mut blocks = Vec::new();
    let mut inputs = STAGES[0];
    for (stage, outputs) in STAGES.into_iter().enumerate() {
        let stride = if stage == 0 { 1 } else { 2 };
        blocks.push(ResidualBlock::new(
            layout,
            &format!("layer{}.0", stage + 1),
            [inputs, outputs],
            stride,
            init,
        ));
        blocks.push(ResidualBlock::new(
            layout,
            &format!("layer{}.1", stage + 1),
            [outputs, outputs],
            1,
            init,
        ));
        inputs = outputs;
    }
    let fc = match stem {
        ResnetStem::Cifar => Linear::without_bias(layout, "fc", inputs, image.classes),
        ResnetStem::Imagenet => Linear::new(layout, "fc", inputs, image.classes),
    };
    Ok(Box::new(ResNet { image, stem, conv1, bn1, blocks, fc }))
}

impl Network for ResNet {
    fn forward(&self, params: &Params, shard: &BatchShard<'_>) -> Result<Tensor> {
        let mut x = self.conv1.forward(params, &self.image.load(params, shard)?)?;
        x = self.bn1.group(params, &x, GROUPS, true)?;
        if self.stem == ResnetStem::Imagenet {
            x = max_pool(&x, POOL)?;
        }
        for block in &self.blocks {
            x = block.forward(params, &x)?;
        }
        self.fc.forward(params, &global_mean(&x)?)
    }

    fn prompt(&mut self, prompt: VisualPrompt) -> bool {
        self.image.prompt = Some(prompt);
        true
    }
}
