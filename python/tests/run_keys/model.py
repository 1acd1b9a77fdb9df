"""A custom model that starts quickly: linear regression without a framework."""

import math

import starling

ROWS = [([math.sin(i * (j + 1)) for j in range(4)], i % 3) for i in range(96)]


class Regression(starling.Model):
    def open(self, options, seed, threads):
        self.scale = options.get("scale", 1)
        return [starling.Tensor("fc.weight", (6, 4)), starling.Tensor("fc.bias", (6,))]

    def examples(self, client):
        return len(ROWS), len(ROWS)

    def labels(self):
        return [label for _, label in ROWS]

    def bind(self, parts):
        self.weights, self.sum = parts["weights"].cast("f"), parts["gradient"].cast("f")

    def initial(self, seed):
        for i in range(30):
            self.weights[i] = math.cos(seed % 1000 + i)

    def batches(self, client, batches, seed):
        self.indices = batches

    def _loss_and_gradient(self, row):
        inputs, label = ROWS[row]
        outputs = [sum(self.weights[4 * k + j] * x for j, x in enumerate(inputs)) for k in range(6)]
        errors = [output + self.weights[24 + k] - self.scale * (k == label) for k, output in enumerate(outputs)]
        return sum(error**2 for error in errors) / 2, [error * x for error in errors for x in inputs] + errors

    def _write_sum(self, gradients, factor):
        for i in range(30):
            self.sum[i] = factor * sum(gradient[i] for gradient in gradients)

    def gradient(self, batch, again):
        losses, gradients = zip(*map(self._loss_and_gradient, self.indices[batch]), strict=True)
        self._write_sum(gradients, 1 / len(losses))
        return sum(losses) / len(losses)

    def clipped_gradient(self, batch, norm, layers):
        def clip(gradient):
            parts = [gradient[:24], gradient[24:]] if layers else [gradient]
            bound = 0.999 * norm / math.sqrt(len(parts))
            return [x * min(1, bound / math.hypot(1e-9, *part)) for part in parts for x in part]

        self._write_sum([clip(self._loss_and_gradient(row)[1]) for row in self.indices[batch]], 1)
        return True

    def evaluate(self, client, split, examples):
        losses = [self._loss_and_gradient(row)[0] for row in (range(len(ROWS)) if examples is None else examples)]
        return {"loss": (sum(losses), len(losses)), "accuracy": (sum(loss < 2 for loss in losses), len(losses))}


if __name__ == "__main__":
    starling.work(Regression())
