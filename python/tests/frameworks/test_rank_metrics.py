"""A script's own evaluation on several ranks covers each held-out record once, or fails and names the ranks."""

import pytest

from starling import Scores, SiteMean
from starling.torch.rank_metrics import UncoveredRecords, combine_ranks


@pytest.mark.parametrize(
    "by_rank",
    [
        pytest.param([(1.0, 3), (5.0, 2)], id="divided"),
        pytest.param([(6.0, 5), (6.0, 5)], id="each evaluates all"),
        pytest.param([(6.0, 5), (5.0, 2)], id="reduced to rank 0"),
        pytest.param([(6.0, 5), None], id="only rank 0 evaluates"),
    ],
)
def test_every_way_to_cover_all_records_gives_their_total(by_rank):
    assert combine_ranks([{"loss": pair} if pair else {} for pair in by_rank], 5) == {"loss": (6.0, 5)}


def test_equal_parts_are_added_and_a_metric_of_records_decides_for_one_of_tokens():
    part = {"loss": (8.0, 70), "scores": Scores([0.2, 0.9], [0, 1]), "dice": SiteMean(0.5, 2)}
    total = combine_ranks([part, part], 4)
    assert (total["loss"], total["scores"].rows, total["dice"]) == ((16.0, 140), 4, SiteMean(0.5, 4))


def test_equal_sums_over_tokens_count_once():
    assert combine_ranks([{"loss": (8.0, 70)}, {"loss": (8.000001, 70)}], 4) == {"loss": (8.0, 70)}


@pytest.mark.parametrize(
    ("by_rank", "message"),
    [
        ([(1.0, 3), (5.0, 3)], "counts 3 on rank 0, 3 on rank 1.*count twice"),
        ([(6.0, 6), (6.0, 6)], "count twice"),
        ([(1.0, 2), (5.0, 2)], "counts 2 on rank 0, 2 on rank 1.*results differ"),
        ([(1.0, 40), (5.0, 30)], "results differ"),
    ],
)
def test_padded_dropped_or_uncounted_records_fail(by_rank, message):
    with pytest.raises(UncoveredRecords, match=message):
        combine_ranks([{"loss": pair} for pair in by_rank], 5)
