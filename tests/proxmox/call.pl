#!/usr/bin/perl -T
# Calls one function of PVE::Storage for the pflex storage `pve`, as a Proxmox node would, and prints its result as
# JSON. An argument that begins with `[` is JSON, and `null` is undefined.
# usage: call.pl --pflex BINARY --state DIR --node NAME [--sdc NAME] [--client-dir DIR] [--driver NAME]
#                [--context local] [--pool default] [--pve DIR] FUNCTION ARGUMENT...
# The state directory stands for /etc/pve: a guest's file is in nodes/NAME/qemu-server, and a migration
# adds the line `lock: migrate` to it. pflex gets HOME, XDG_CONFIG_HOME and PFLEX_ATTACH_ROOT.
# With --pve, the checkouts of pve-storage and pve-common in that directory replace the stand-ins.
use strict;
use warnings;

use File::Basename qw(dirname);
use Getopt::Long   qw(:config require_order);
use JSON;

use lib dirname(__FILE__) =~ /(.*)/ && "$1/lib";
use Node;

my %option   = (context => 'local', pool => 'default');
my $is_valid = GetOptions(\%option, map { "$_=s" } qw(pflex state node sdc client-dir driver context pool pve));
my ($function, @words) = @ARGV;
die "usage: see the top of $0\n" if !$is_valid || !$function || grep { !$option{$_} } qw(pflex state node);

my $json = JSON->new->allow_nonref->canonical;
Node::load(@option{qw(state pve)});
my $root = $ENV{PFLEX_ATTACH_ROOT};
my $node = Node->new(%option, name => Node::untaint($option{node}), attach_root => $root);
if (!PVE::Storage::config()->{ids}{pve}) {
    $node->configure(
        create          => 'pve',
        pool            => $option{pool},
        'pflex-context' => $option{context},
        'pflex-prefix'  => 'pve'
    );
}
PVE::Cluster::cfs_update();
my @result = $node->call($function, map { /\A(?:\[|null\z)/ ? $json->decode($_) : $_ } @words);
print $json->encode(@result > 1 ? \@result : $function =~ /activate/ ? undef : $result[0]), "\n";
