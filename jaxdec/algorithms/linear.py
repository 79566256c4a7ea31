"""Transition matrices of the algorithms at zero gradient, for stability analysis.

Each function takes mixing matrices W of shape [..., n, n] for n nodes, and two coefficients: the
momentum β (`beta`), and the decay rate μ (`mu`) that only `qg_dmsgd` uses. It returns the block
matrix that advances the parameters X and the optimizer state by one step. The learning rate is
absorbed into that state, so it does not appear in the matrix.

Each n × n block must have the form a I + b W + c W² for scalars a, b and c. The stability analysis
of large graphs, in `topology.iteration`, relies on this form.
"""

from collections.abc import Callable

import numpy as np

Step = Callable[[np.ndarray, float, float], np.ndarray]


def gossip_only(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of plain gossip: X⁺ = W X.

    X holds the parameters and W is the mixing matrix. The momentum coefficients `beta` and `mu` are
    unused.

    Some algorithms mix with the damped matrix I + α (W − I), for α in (0, 1]. Their stability check
    also uses this function, because the damped matrix is stable whenever W is.
    """
    del beta, mu
    return W


def local_momentum(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of `dmsgd`: m ← β m; X ← W (X − m).

    The matrix advances the parameters X and the momentum m by one step with zero gradient. W is the
    mixing matrix, and β (`beta`) the momentum coefficient. `mu` is unused.
    """
    del mu
    eye = _eye(W)
    return np.block([[W, -beta * W], [0 * W, beta * eye]])


def awc_momentum(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of `awc_dmsgd`: m ← β m; X ← W X − m.

    The matrix advances the parameters X and the momentum m by one step with zero gradient. W is the
    mixing matrix, and β (`beta`) the momentum coefficient. `mu` is unused.
    """
    del mu
    eye = _eye(W)
    return np.block([[W, -beta * eye], [0 * W, beta * eye]])


def averaged_momentum(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of `da_dmsgd`: m ← β W m; X ← W (X − m).

    The matrix advances the parameters X and the momentum m by one step with zero gradient. W is the
    mixing matrix, and β (`beta`) the momentum coefficient. `mu` is unused.
    """
    del mu
    return np.block([[W, -beta * W @ W], [0 * W, beta * W]])


def quasi_global(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of `qg_dmsgd`: X⁺ = W (X − β m); m ← μ m + (1 − μ)(X − X⁺).

    The matrix advances the parameters X and the momentum m by one step with zero gradient. W is the
    mixing matrix, β (`beta`) the momentum coefficient, and μ (`mu`) the decay rate of m.
    """
    eye = _eye(W)
    return np.block(
        [[W, -beta * W], [(1 - mu) * (eye - W), mu * eye + (1 - mu) * beta * W]],
    )


def d2(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the matrix that advances the D² algorithm (`d2_dmsgd`) by a step with zero gradient.

    The step is X⁺ = W (2X − X₋), where W is the mixing matrix, and X₋, X and X⁺ are the previous,
    current and next parameters. The momentum coefficients `beta` and `mu` are unused.
    """
    del beta, mu
    eye = _eye(W)
    return np.block([[2 * W, -W], [eye, 0 * W]])


def exact_diffusion(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the matrix that advances exact diffusion by one step with zero gradient.

    Exact diffusion is the D² algorithm (see `d2`) with the mixing matrix W replaced by (I + W)/2.
    The momentum coefficients `beta` and `mu` are unused.
    """
    return d2((_eye(W) + W) / 2, beta, mu)


def momentum_tracking(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the matrix that advances momentum tracking by one step with zero gradient.

    The step is m ← β m; X ← W X − m + c; c ← W (c − m) + m. W is the mixing matrix, X holds the
    parameters, m is the momentum, and c corrects m towards the mean momentum of all nodes. β
    (`beta`) is the momentum coefficient, and `mu` is unused.
    """
    del mu
    eye, zero = _eye(W), 0 * W
    return np.block([[W, -beta * eye, eye], [zero, beta * eye, zero], [zero, beta * (eye - W), W]])


def tracking(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of gradient tracking: y ← W y; X ← W (X − y).

    The matrix advances the parameters X and the estimate y of the mean gradient by one step with
    zero gradient. W is the mixing matrix. The momentum coefficients `beta` and `mu` are unused.
    """
    return averaged_momentum(W, 1.0, mu)


def decentlam(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of DecentLaM: v ← β v + X − W X; X ← X − v.

    The matrix advances the parameters X and the momentum v by one step with zero gradient. W is the
    mixing matrix, and β (`beta`) the momentum coefficient. `mu` is unused.
    """
    del mu
    eye = _eye(W)
    return np.block([[W, -beta * eye], [eye - W, beta * eye]])


def decentlam_nesterov(W: np.ndarray, beta: float, mu: float) -> np.ndarray:
    """Returns the transition matrix of Nesterov DecentLaM: v ← β v + X − W X; X ← W X − β v.

    The matrix advances the parameters X and the momentum v by one step with zero gradient. W is the
    mixing matrix, and β (`beta`) the momentum coefficient. `mu` is unused.
    """
    del mu
    eye = _eye(W)
    return np.block([[W - beta * (eye - W), -(beta**2) * eye], [eye - W, beta * eye]])


def noloco(rate: float) -> Step:
    """Returns the function for NoLoCo, which is DecentLaM on I + `rate` (W − I)."""
    return lambda W, beta, mu: decentlam(rate * W + (1 - rate) * _eye(W), beta, mu)


def _eye(W: np.ndarray) -> np.ndarray:
    return np.broadcast_to(np.eye(W.shape[-1]), W.shape)
