"""Replays the events of hosts that come and go in float64 NumPy. It shares no code with `algorithms/worker/membership`.

Every round makes a new version of the weights y and the momentum u from an earlier one, so the versions form a tree.
The rounds of a group change only its hosts' own weights.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

import numpy as np

from pushreduce.algorithms.localsgd.oracle import _share_of_floor, _whitened


@dataclass
class Version:
    y: np.ndarray
    u: np.ndarray
    parent: Version | None = None
    offers: list = field(default_factory=list)
    membership: str = ""
    changes: dict = field(default_factory=dict)
    began_untrained: bool = True

    def history(self):
        versions, each = [], self
        while each is not None:
            versions.append(each)
            each = each.parent
        return versions[::-1]


@dataclass
class Offer:
    host: str
    elements: slice
    change: np.ndarray
    steps: list
    """The serial number, the samples and the batch of each step in the change."""
    num_steps: int
    """It includes those that the host has gained in a group."""
    is_grouped: bool = False


@dataclass
class InGroup:
    u: np.ndarray
    unsent: dict = field(default_factory=lambda: defaultdict(list))
    bases: dict = field(default_factory=dict)
    """The own weights of each fragment after the group's last round, unless the membership has moved them since."""
    offer: Offer | None = None
    changes: dict = field(default_factory=dict)
    results: dict = field(default_factory=dict)


@dataclass
class Host:
    x: np.ndarray | None = None
    base: np.ndarray | None = None
    offer: Offer | None = None
    unsent: dict = field(default_factory=dict)
    version: Version | None = None
    groups: dict = field(default_factory=dict)
    gained: Counter = field(default_factory=Counter)


class Oracle:
    """`update(x, batch)` is a local step, and `shapes` are those of the parameters."""

    def __init__(self, initial, update, shapes, settings, num_parts):
        self.initial, self.update, self.shapes, self.settings = initial, update, shapes, settings
        self.num_parts, self.hosts, self.versions = num_parts, defaultdict(Host), {}
        self.sent, self.elements = defaultdict(list), {}

    def version(self, tag):
        if tag not in self.versions:  # No round has made it.
            self.versions[tag] = Version(self.initial.copy(), np.zeros_like(self.initial))
        return self.versions[tag]

    def replay(self, events):
        for serial, (name, event) in enumerate(events):
            host = self.hosts[name]
            match event:
                case {"event": "restart", "tag": tag}:
                    host.offer, host.version = None, self.version(tag)
                case {"event": "adopt", "tag": tag}:
                    host.x, host.base = self.version(tag).y.copy(), self.version(tag).y.copy()
                    host.unsent = {part: [] for part in range(self.num_parts)}
                    host.gained = Counter()
                case {"event": "batch", "batch": batch}:
                    latest = batch
                case {"event": "step", "num_samples": num_samples}:
                    host.x = self.update(host.x, latest)
                    for steps in host.unsent.values():
                        steps.append((serial, num_samples, latest))
                case {"event": "offer", "part": part, "first": first, "end": end}:
                    self.elements[part] = own = slice(first, end)
                    steps = host.unsent[part]
                    is_grouped = part in host.gained
                    num_steps = len(steps) + (host.gained.pop(part, 0) if steps else 0)
                    host.offer = Offer(name, own, host.x[own] - host.base[own], steps, num_steps, is_grouped)
                    host.base[own], host.unsent[part] = host.x[own], []
                case {"event": "send", "token": token, "round": number, "has_offer": True}:
                    self.sent[f"{token} {number}"].append(host.offer)
                case {"event": "round", "tag": tag, "after": after}:
                    if tag not in self.versions:
                        self.versions[tag] = self.outer_step(
                            self.version(after), self.sent[tag], tag.rpartition(" ")[0]
                        )
                    assert self.versions[tag].parent is self.versions[after], (
                        "two hosts disagree about a round"
                    )
                    host.version = self.versions[tag]
                case {"event": "follow", "tag": tag, "part": part}:
                    own, y = self.elements[part], self.versions[tag].y
                    host.x[own] += y[own] - host.base[own]
                    host.base[own] = y[own]
                    for group in host.groups.values():
                        group.bases.pop(part, None)
                case {"group": token}:
                    self.in_group(name, host.groups.setdefault(token, InGroup(0 * self.initial)), event)
        return self

    def in_group(self, name, group, event):
        host, key = self.hosts[name], (event["group"], event.get("round"))
        match event:
            case {"event": "group step", "num_samples": num_samples}:
                for part in range(self.num_parts):
                    group.unsent[part].append((None, num_samples, None))
            case {"event": "group offer", "part": part, "first": first, "end": end}:
                own, base, steps = slice(first, end), group.bases.get(part), group.unsent.pop(part)
                group.offer = (
                    None if base is None else Offer(name, own, host.x[own] - base, steps, len(steps))
                )
                group.bases[part] = host.x[own].copy()
            case {"event": "group send", "has_offer": True}:
                self.sent[key].append(group.offer)
            case {"event": "group round", "part": part}:
                own, offers = group.offer.elements, self.sent[key]
                move = self.move(group.u, offers, group.changes, is_first=False) - group.offer.change
                group.results[part] = (
                    own,
                    move,
                    max(each.num_steps for each in offers) - group.offer.num_steps,
                )
            case {"event": "group follow", "part": part}:
                own, move, num_steps = group.results.pop(part)
                host.x[own] += move
                host.gained[part] += num_steps
                if part in group.bases:
                    group.bases[part] += move

    def outer_step(self, before, offers, membership):
        after = Version(
            before.y.copy(), before.u.copy(), before, [each for each in offers if each.steps], membership
        )
        if membership == before.membership:
            after.changes, after.began_untrained = dict(before.changes), before.began_untrained
        else:
            after.began_untrained = before.parent is None or not self.whole_steps(before)
        if offers := after.offers:
            after.y[offers[0].elements] += self.move(after.u, offers, after.changes, after.began_untrained)
        return after

    def move(self, u, offers, changes, is_first):
        """Updates u and the last `changes`, and returns the change of y. The fragments are too short to be sampled."""
        own, d = offers[0].elements, np.zeros_like(u)
        assert all(each.elements == own for each in offers)
        samples = [sum(num_samples for _, num_samples, _ in each.steps) for each in offers]
        steps = [each.num_steps for each in offers]
        mean_step = np.average(
            [each.change / each.num_steps for each in offers], 0, np.multiply(samples, steps)
        )
        d[own] = plain = -mean_step * max(steps)
        if np.average([each.is_grouped for each in offers], weights=samples) > 0.5:
            return -plain
        before, changes[own.start] = changes.get(own.start, None if is_first else 0 * plain), plain
        floor = self.settings.outer_floor * _share_of_floor(plain, before, max(steps))
        first = 0
        for shape in self.shapes:
            low, high = max(first, own.start), min(first + int(np.prod(shape)), own.stop)
            if low < high and len(shape) == 2 and self.settings.outer == "whitened":
                matrix = d[low:high].reshape(-1, shape[1])
                matrix[:] = _whitened(matrix)
            first += int(np.prod(shape))
        u[own] = self.settings.outer_momentum * u[own] + d[own]
        return -floor * plain - self.settings.outer_lr * (d[own] + self.settings.outer_momentum * u[own])

    def whole_steps(self, version):
        """Returns the batch of every step that all fragments of a version contain."""
        counts = Counter(step for each in version.history() for offer in each.offers for step in offer.steps)
        assert max(counts.values(), default=0) <= self.num_parts, "a change was applied twice"
        return sorted(batch for (_, _, batch), count in counts.items() if count == self.num_parts)
