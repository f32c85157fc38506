package vfs

import "testing"

func TestKernelReportsSyncfsErrors(t *testing.T) {
	for release, want := range map[string]bool{
		"5.17.0": true, "5.10.0-28-amd64": false, "6.1.0": true, "10.0": true, "5.16.20": false,
		"4.19.0-27-cloud-amd64": false, "3.10.0-1160.el7.x86_64": false, "": false, "odd": false,
	} {
		if got := kernelReportsSyncfsErrors(release); got != want {
			t.Errorf("%q: got %v, want %v", release, got, want)
		}
	}
}
