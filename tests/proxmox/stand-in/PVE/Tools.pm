# A stand-in for the three helpers of Proxmox VE that the plugin uses.
package PVE::Tools;

use strict;
use warnings;

use File::Temp qw(tempfile);
use IPC::Open3 qw(open3);

sub run_command {
    my ($command, %how) = @_;
    my %files = map { $_ => scalar tempfile() } qw(outfunc errfunc);
    my ($input, $output) = ($how{input}, $how{output} // '>&' . fileno $files{outfunc});
    my $pid = open3($input, $output, '>&' . fileno $files{errfunc}, @$command);
    close $input if ref $input;
    my $has_timed_out;
    local $SIG{ALRM} = sub { $has_timed_out = kill 'KILL', $pid };
    alarm($how{timeout} // 0);
    waitpid $pid, 0;
    alarm 0;
    my $status = $? & 127 ? -1 : $? >> 8;

    for my $function (grep { $how{$_} } sort keys %files) {
        seek $files{$function}, 0, 0;
        $how{$function}->(s/\n\z//r) for readline $files{$function};
    }
    die "command '@$command' failed: got timeout\n"       if $has_timed_out;
    die "command '@$command' failed: exit code $status\n" if $status && !$how{noerr};
    return $status;
}

sub file_read_firstline {
    my ($path) = @_;
    open my $file, '<', $path or return;
    my $line = <$file>;
    close $file;
    return $line =~ s/\n\z//r;
}

sub file_set_contents {
    my ($path, $text, $mode) = @_;
    my ($file, $temporary) = tempfile("$path.XXXXXX");
    chmod $mode // oct 644, $file;
    print {$file} $text;
    close $file and rename $temporary, $path or die "cannot write $path: $!\n";
    return;
}

1;
