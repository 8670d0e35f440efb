# A stand-in for the base class of storage plugins, with only the methods that the plugin inherits and uses.
package PVE::Storage::Plugin;

use strict;
use warnings;

use List::Util qw(first);

sub check_config {
    my ($class, $storeid, $config, $create) = @_;
    for my $key (grep { $_ ne 'type' } keys %$config) {
        my $option = $class->options->{$key} or die "$key is no option of the plugin\n";
        die "$key is fixed\n" if $option->{fixed} && !$create;
    }
    my %decoded = (%$config, type => $class->type);
    $decoded{nodes} = { map { $_ => 1 } split /,/, $decoded{nodes} } if defined $decoded{nodes};
    return \%decoded;
}

sub find_free_diskname {
    my ($class, $storeid, $scfg, $vmid) = @_;
    my %taken = map { $_->{volid} =~ /-$vmid-disk-([0-9]+)\z/ ? ($1 => 1) : () }
        @{ $class->list_images($storeid, $scfg, $vmid) };
    return "vm-$vmid-disk-" . first { !$taken{$_} } 0 .. keys %taken;
}

1;
