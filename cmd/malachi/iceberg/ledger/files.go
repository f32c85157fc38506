package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// Directories names the files that the writers of one table create. Each attempt to commit has a
// directory of its own, so no file of anyone else is ever taken for an orphan (INV-I3).
type Directories struct {
	// Table is the table's UUID. A catalog can give a new table the location of a renamed one.
	Table string
}

// ListRoots returns the prefixes of all attempts: that of data files, and that of metadata files.
func (d Directories) ListRoots() [2]string {
	name := "malachi-" + d.Table[:8] + "/"
	return [2]string{"data/" + name, "metadata/" + name}
}

// NameAttempt returns the prefixes for an attempt to commit the snapshot with a sequence number.
func (d Directories) NameAttempt(sequence int64, random string) (data, metadata string) {
	roots, name := d.ListRoots(), fmt.Sprintf("%09d-%s/", sequence, random)
	return roots[0] + name, roots[1] + name
}

// FindAttempt returns the sequence number of the attempt that has created a file, or false if
// someone else has.
func (d Directories) FindAttempt(key string) (sequence int64, isOwn bool) {
	for _, root := range d.ListRoots() {
		if rest, ok := strings.CutPrefix(key, root); ok {
			digits, _, _ := strings.Cut(rest, "-")
			sequence, err := strconv.ParseInt(digits, 10, 64)
			return sequence, err == nil
		}
	}
	return 0, false
}

// HasEnded reports whether a file is of an attempt that can no longer commit. An attempt requires
// the snapshot that preceded its sequence number, so that needs no clock: a writer can pause for
// any time. current is the sequence number of the current snapshot.
func (d Directories) HasEnded(key string, current int64) bool {
	sequence, isOwn := d.FindAttempt(key)
	return isOwn && sequence <= current
}

const (
	// TargetFileBytes is the size at which a data file ends.
	TargetFileBytes = 128 << 20
	// SmallFileBytes is the size below which data files are merged.
	SmallFileBytes = TargetFileBytes / 2
	// cheapBytes may be rewritten for any gain.
	cheapBytes = 1 << 20
	// minOpenMerge is the fewest files of the current day that are worth a merge.
	minOpenMerge = 8
)

// File is a small data file.
type File struct {
	Key   string
	Day   int32 // since 1970
	Bytes int64
}

// PlanMerges returns groups of small files that each become one file, oldest day first.
func PlanMerges(files []File, today int32) (groups [][]File) {
	byDay := map[int32][]File{}
	for _, f := range files {
		byDay[f.Day] = append(byDay[f.Day], f)
	}
	for _, day := range slices.Sorted(maps.Keys(byDay)) {
		chosen := byDay[day]
		if day >= today {
			chosen = selectSimilar(chosen)
		}
		// The keys begin with the attempts' numbers, so the rows stay roughly in their order.
		slices.SortFunc(chosen, func(a, b File) int { return cmp.Compare(a.Key, b.Key) })
		for len(chosen) > 1 {
			n, bytes := 0, int64(0)
			for ; n < len(chosen) && bytes+chosen[n].Bytes <= TargetFileBytes; n++ {
				bytes += chosen[n].Bytes
			}
			groups, chosen = append(groups, chosen[:n]), chosen[n:]
		}
	}
	return groups
}

// selectSimilar returns the files to merge while their day still gets rows. It takes a file only if
// the result is at least twice as large, so a row is rewritten a logarithmic number of times.
func selectSimilar(files []File) []File {
	if len(files) < minOpenMerge {
		return nil
	}
	slices.SortFunc(
		files,
		func(a, b File) int { return cmp.Or(cmp.Compare(a.Bytes, b.Bytes), cmp.Compare(a.Key, b.Key)) },
	)
	n, smaller := 0, int64(0)
	for i, f := range files {
		if f.Bytes <= max(smaller, cheapBytes) {
			n = i + 1
		}
		smaller += f.Bytes
	}
	return files[:n]
}
