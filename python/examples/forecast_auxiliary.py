"""Multivariate forecasting with learned auxiliary series that carry information between the inputs.

Paper: CATS (arXiv 2403.01673), its central mechanism.
Data: weather observations at three airports (CC0, see weather/README.md).
Use case: operators of plants, grids and shops, whose loads and sales are trade secrets.
"""

import torch
import torch.nn.functional as F
from torch import nn

from series import AHEAD, AIRPORTS, PAST, SERIES, Linear, forecaster, last_value_error, weather
from side_by_side import compare

AUXILIARY, SMOOTH = 8, 0.01


class AuxiliaryForecaster(nn.Module):
    """Forecasts each series independently, and adds a correction from auxiliary series that mix all inputs."""

    def __init__(self, has_auxiliary=True):
        super().__init__()
        self.has_auxiliary = has_auxiliary
        self.smooth, self.mix = nn.Conv1d(SERIES, AUXILIARY, 13, padding=6), nn.Conv1d(SERIES, AUXILIARY, 1)
        self.forecast = nn.Sequential(nn.Linear(PAST, 2 * PAST), nn.GELU(), nn.Linear(2 * PAST, AHEAD))
        self.back = nn.Conv1d(2 * AUXILIARY + SERIES, SERIES, 1)
        nn.init.zeros_(self.back.weight)  # Starts out equal to the model without auxiliary series.

    def forward(self, x):
        return self.forecast_and_penalty(x)[0]

    def forecast_and_penalty(self, x):
        """Returns the forecast and a continuity penalty: the mean squared step of the auxiliary series."""
        now, x = x[:, -1:], (x - x[:, -1:]).transpose(1, 2)
        made = torch.cat([self.smooth(x), self.mix(x)], 1)
        ahead = self.forecast(torch.cat([made, x], 1))
        own = ahead[:, -SERIES:]
        ahead = own + self.back(ahead) if self.has_auxiliary else own
        return ahead.transpose(1, 2) + now, made.diff().square().mean()


MODELS = {
    "linear": Linear,
    "no auxiliary series": lambda: AuxiliaryForecaster(has_auxiliary=False),
    "whole": AuxiliaryForecaster,
}


def loss(model, batch):
    ahead, jumps = (
        model.forecast_and_penalty(batch[0]) if isinstance(model, AuxiliaryForecaster) else (model(batch[0]), 0)
    )
    return F.mse_loss(ahead, batch[1]) + SMOOTH * jumps


if __name__ == "__main__":
    sites = len(AIRPORTS)
    model = forecaster(MODELS, weather, loss)
    errors = compare(model, MODELS, __file__, "mse", sites, known={"last value": last_value_error(weather, sites)})
    assert errors["whole"] < 0.9 * min(errors["linear"], errors["no auxiliary series"], errors["last value"])
