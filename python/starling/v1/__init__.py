"""The namespace of gRPC stubs that are generated from `proto/starling/v1`.

`protoc` writes the stubs to a folder `starling/v1`, which the installed package `starling` would hide. This module
searches every such folder on `sys.path`. The package ships no stubs, because they must match the user's `protobuf`.
"""

import os
import sys

__path__ = [os.path.abspath(os.path.join(entry, "starling", "v1")) for entry in sys.path]
