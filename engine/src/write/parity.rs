//! The Reed-Solomon parity of `cfs.core.code.erasure`: a Cauchy matrix over GF(2^8).
//!
//! A sum of products is evaluated by Horner's rule over the bits of the coefficients. That needs
//! only XOR and doubling, which the compiler vectorises on every architecture.

/// The bytes that are computed at once, in registers.
pub const LANE_BYTES: usize = 128;
/// The low byte of ISA-L's field polynomial.
const POLYNOMIAL: u8 = 0x1d;

/// One parity fragment's row of the matrix: for each bit, highest first, the columns that have it.
pub struct Row([Vec<usize>; 8]);

impl Row {
    pub fn new(index: u8, data: u8) -> Self {
        let coefficients: Vec<_> = (0..data).map(|column| inverse(index ^ column)).collect();
        Self(std::array::from_fn(|bit| {
            (0..data.into()).filter(|&column| coefficients[column] & (0x80 >> bit) != 0).collect()
        }))
    }

    /// Fill `out`, a whole number of lanes, from the same range of each data fragment.
    pub fn compute(&self, data: &[Vec<u8>], out: &mut [u8]) {
        for (number, lane) in out.chunks_exact_mut(LANE_BYTES).enumerate() {
            let mut sum = [0; LANE_BYTES];
            for columns in &self.0 {
                sum.iter_mut().for_each(|byte| *byte = double(*byte));
                for &column in columns {
                    let terms = &data[column][number * LANE_BYTES..][..LANE_BYTES];
                    sum.iter_mut().zip(terms).for_each(|(byte, term)| *byte ^= term);
                }
            }
            lane.copy_from_slice(&sum);
        }
    }
}

fn double(value: u8) -> u8 {
    (value << 1) ^ ((value as i8 >> 7) as u8 & POLYNOMIAL)
}

/// The powers of 2 are all elements but 0, and the 255th is 1.
fn inverse(value: u8) -> u8 {
    let powers = || std::iter::successors(Some(1), |&power| Some(double(power))).take(256);
    let logarithm = powers().position(|power| power == value).expect("the value is not 0");
    powers().nth(255 - logarithm).expect("there are 256 powers")
}
