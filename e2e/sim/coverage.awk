# Prints the statement coverage of each package in a Go coverage profile, and of all together.
NR > 1 {
	name = $1
	sub(/^github.com\/[^\/]*\/malachi\//, "", name)
	sub(/\/[^\/]*$/, "", name)
	statements[name] += $2
	all += $2
	if ($3 > 0) {
		covered[name] += $2
		allCovered += $2
	}
}

END {
	format = "%-32s %5.1f %% of %5d statements\n"
	for (name in statements) {
		printf format, name, 100 * covered[name] / statements[name], statements[name] | "sort"
	}
	close("sort")
	printf format, "total", 100 * allCovered / all, all
}
