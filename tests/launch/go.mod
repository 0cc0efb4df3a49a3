module launch

go 1.26
