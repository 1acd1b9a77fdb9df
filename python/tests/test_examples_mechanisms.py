"""Checks the mathematics of the worked examples against independent calculations."""

import importlib
import math

import pytest
import torch
from scipy import stats
from sklearn.decomposition import PCA
from sklearn.gaussian_process.kernels import RBF

from harness.marks import NIGHTLY
from test_examples import EXAMPLES
from test_examples_papers import tiny_autoencoder

pytestmark = NIGHTLY


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    torch.manual_seed(0)
    return importlib.import_module


def test_the_flow_density_follows_the_change_of_variables(example):
    vision = example("anomaly_vision")
    flow, x = vision.Flow(None), torch.randn(vision.SENSORS)
    jacobian = torch.autograd.functional.jacobian(lambda x: flow.transform(x)[0], x)
    expected = stats.norm.logpdf(flow.transform(x)[0].tolist()).sum() + jacobian.slogdet()[1].item()
    assert -len(x) * flow(x).item() == pytest.approx(expected, rel=1e-5)


def test_every_patch_is_predicted_while_it_is_hidden(example, monkeypatch):
    vision, mae = example("anomaly_vision"), tiny_autoencoder(mask_ratio=0.5)

    def predict_the_mask(module, inputs, output):
        output.logits.copy_(output.mask[..., None])

    mae.register_forward_hook(predict_the_mask)
    monkeypatch.setattr(vision, "autoencoder", lambda: mae)
    x = torch.randn(2, vision.LENGTH, vision.SENSORS)
    torch.testing.assert_close(vision.reconstruct(x), torch.ones_like(x))


def test_the_quadrature_matches_monte_carlo_and_the_number_of_sampled_events(example):
    incidents = example("incident_process")
    (events,), learned = incidents.reports(0, False).tensors, incidents.Kstpp().requires_grad_(False)
    learned.values.normal_()
    learned.levels.normal_()
    points = torch.quasirandom.SobolEngine(3).draw(4096)[None] * torch.tensor([incidents.DAYS, 1, 1])
    for process in incidents.Truth(), learned:
        expected = incidents.DAYS * process.intensity(points, events[:1]).mean().item()
        assert process.eval().integral(events[:1]).item() == pytest.approx(expected, rel=0.01)
    count = (events[..., 0] < incidents.DAYS).sum()
    assert abs(incidents.Truth().integral(events).sum() - count) < 3 * count.sqrt()


def test_the_kronecker_features_have_the_covariance_of_the_product_kernel(example):
    model, points = example("incident_process").Kstpp(), torch.rand(20, 3) * 0.7
    features = torch.stack([torch.autograd.grad(model.influence(*at), model.values)[0].flatten() for at in points])
    features /= example("incident_process").INFLUENCE_STD
    assert (features @ features.T).numpy() == pytest.approx(RBF([0.4, 0.22, 0.22])(points.numpy()), abs=0.02)


def test_a_network_pruned_to_a_constant_has_the_textbook_interval(example):
    sparse = example("forecast_sparse")
    model, (x, y) = sparse.Network({"kind": "sparse", "sites": 1}), sparse.series(0, sparse.TRAIN, 0)[:]
    model.weights.data.fill_(0.01)[[2 * sparse.HIDDEN, -1]] = 1  # Lag 3 reaches a unit whose output is pruned.
    y = y - y.mean() + 1
    model.start_round(x, y, sparse.PRUNE)
    assert model.mask.sum() == 2 and model.lags() == set()
    expected = stats.norm.ppf(0.95) * y.numpy().std() * math.sqrt(1 + 1 / len(y))
    assert model.half_width(x[:1]).item() == pytest.approx(expected, rel=1e-4)
    model.mask[-1 - sparse.HIDDEN] = 1
    assert model.lags() == {3}


def test_the_orthogonal_projection_is_pca_whitening(example):
    shell = example("anomaly_shell")
    model, z = shell.Hypersphere(8), torch.randn(2000, shell.WIDTH) @ torch.randn(shell.WIDTH, shell.WIDTH) + 1
    model.record(z, model.distance(z))
    expected = (PCA(8, whiten=True).fit_transform(z.numpy()) ** 2).mean(1) ** 0.5
    assert model.distance(z).numpy() == pytest.approx(expected, rel=1e-3)


def test_the_similarity_loss_is_a_contrast_within_each_sequence(example):
    simreg = example("language_simreg")
    embeddings, labels = torch.randn(2, 4, 8), torch.tensor([[0, 1, 0, 2], [0, 1, 2, 3]])
    logits = torch.cosine_similarity(embeddings[0, :, None], embeddings[0], dim=-1) / simreg.TEMPERATURE
    expected = torch.nn.functional.cross_entropy(logits.fill_diagonal_(-math.inf)[[0, 2]], torch.tensor([2, 0]))
    torch.testing.assert_close(simreg.similarity_loss(embeddings, labels), expected)
    assert simreg.similarity_loss(embeddings[1:], labels[1:]) == 0
    assert simreg.margins(torch.tensor([[3.0, 1, 0]] * 2), torch.tensor([0, 2])).tolist() == [2, -3]
