package replica

import (
	"testing"

	"github.com/malachilog/malachi/services/segments/replica/wire"
)

func TestWindowGrowsOnlyForLargeRequestsAndIsBoundedInBytes(t *testing.T) {
	for size, want := range map[int]int{100: 2, 128 << 10: wire.Window, shipBytes / 2: 4, 2 * shipBytes: 2} {
		requests := 0
		for hasRoomInWindow(requests, requests*size) {
			requests++
		}
		if requests != want {
			t.Errorf("%d requests of %d bytes are in flight, want %d", requests, size, want)
		}
	}
}
