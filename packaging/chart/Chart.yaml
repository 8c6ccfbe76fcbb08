apiVersion: v2
name: weft
description: Weft's overlayd as the pod network of a cluster that has none
version: 0.8.0
appVersion: 0.8.0
