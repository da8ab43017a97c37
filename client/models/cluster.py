"""Decoders of the responses about the cluster and its nodes."""

from __future__ import annotations

from ...common.health.status import ClusterInfo, LimitInfo, NodeInfo
from .decoding import Decoder, field_decoder, list_decoder, type_decoder

__all__ = ["ClusterInfo", "LimitInfo", "NodeInfo", "cluster_from", "leader_from", "node_from"]

node_from = Decoder(NodeInfo)
cluster_from = Decoder(ClusterInfo, parts={"nodes": list_decoder(node_from)})
leader_from = field_decoder("leader", type_decoder(str))
