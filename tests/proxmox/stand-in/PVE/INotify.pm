# A stand-in for the module that knows the node's name. `Node` replaces its function.
package PVE::INotify;

use strict;
use warnings;

sub nodename { die "no node is selected\n" }

1;
